//! Extracts a peer's identity from the SPIFFE-style URIs among its certificate's subject alternative names.
//!
//! | URI | holder |
//! | --- | --- |
//! | `spiffe://DOMAIN/metasrv/admin` | an operator |
//! | `spiffe://DOMAIN/metasrv/operator/NAME` | an operator whose name is recorded in the event log |
//! | `spiffe://DOMAIN/metasrv/viewer` | a user or program that may inspect the cluster, but not its data |
//! | `spiffe://DOMAIN/metasrv/replica` | a replica of metasrv |
//! | `spiffe://DOMAIN/metasrv/frontend` | a frontend |
//! | `spiffe://DOMAIN/metasrv/datanode/CLUSTER/ID` | the datanode with this id; likewise `flownode` |
//! | `spiffe://DOMAIN/metasrv/sidecar/CLUSTER/KEYSPACE` | any sidecar of this keyspace that has an automatic id |
//!
//! Any non-empty domain is accepted: every URI that a trusted authority has signed is trusted. A certificate
//! may carry several identities.

use tokio_rustls::rustls::pki_types::CertificateDer;

const SCHEME: &str = "spiffe://";
const PATH_PREFIX: &str = "metasrv";

/// The metasrv roles and node ids that a certificate grants to its holder.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Identity {
    /// The part after `spiffe://DOMAIN/metasrv/` of each identity URI.
    names: Vec<String>,
}

impl Identity {
    /// Returns the identity in a certificate, which the caller must already have verified. The identity is
    /// empty if the certificate has no metasrv URI.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Identity {
        let Ok(parsed) = webpki::EndEntityCert::try_from(certificate) else { return Identity::default() };
        Identity::named(parsed.valid_uri_names())
    }

    /// Builds an identity from URIs, ignoring those that do not match `spiffe://DOMAIN/metasrv/NAME`.
    pub fn named<'a>(uris: impl Iterator<Item = &'a str>) -> Identity {
        let ours = |uri: &str| {
            let (domain, path) = uri.strip_prefix(SCHEME)?.split_once('/')?;
            let name = path.strip_prefix(PATH_PREFIX)?.strip_prefix('/')?;
            (!domain.is_empty() && !name.is_empty()).then(|| name.to_owned())
        };
        Identity { names: uris.filter_map(ours).collect() }
    }

    /// Returns whether the identity includes `name`, such as `admin`, `replica` or `datanode/0/7`.
    pub fn has(&self, name: &str) -> bool {
        self.names.iter().any(|own| own == name)
    }

    /// Returns whether the holder is an operator: `admin` or `operator/NAME`.
    pub fn is_admin(&self) -> bool {
        self.has("admin") || self.operator().is_some()
    }

    /// Returns the `NAME` of an `operator/NAME` identity, if there is one.
    pub fn operator(&self) -> Option<&str> {
        self.names.iter().find_map(|own| own.strip_prefix("operator/").filter(|name| !name.is_empty()))
    }

    /// Returns whether the identity includes `viewer`, which allows the calls that inspect a cluster.
    pub fn is_viewer(&self) -> bool {
        self.has("viewer")
    }

    /// Returns whether the holder may read and change the data of every keyspace. That takes the identity of a
    /// frontend, an operator, a datanode or a flownode.
    pub(crate) fn has_data_access(&self) -> bool {
        self.is_frontend() || self.is_admin() || self.is_datanode() || self.is_any_node("flownode")
    }

    /// Returns whether the holder is a datanode, with any id.
    #[doc(hidden)]
    pub fn is_datanode(&self) -> bool {
        self.is_any_node("datanode")
    }

    fn is_any_node(&self, role: &str) -> bool {
        let is_id = |text: &str| text.bytes().all(|it| it.is_ascii_digit()) && text.parse::<u64>().is_ok();
        let ids = self.names.iter().filter_map(|own| own.strip_prefix(role)?.strip_prefix('/'));
        ids.filter_map(|ids| ids.split_once('/')).any(|(cluster, id)| is_id(cluster) && is_id(id))
    }

    /// Returns the keyspaces whose sidecars the holder may run in this cluster.
    #[doc(hidden)]
    pub fn sidecar_keyspaces(&self, cluster: u64) -> impl Iterator<Item = &str> {
        let prefix = format!("sidecar/{cluster}/");
        self.names.iter().filter_map(move |own| own.strip_prefix(&prefix))
    }

    /// Returns the host name in the certificate of a keyspace's sidecars, whose addresses are not known in advance.
    #[doc(hidden)]
    pub fn sidecar_host(keyspace: &str) -> String {
        format!("{}.sidecar.metasrv.internal", keyspace.trim_end_matches('-'))
    }

    /// Returns whether the holder is a replica of metasrv.
    pub fn is_replica(&self) -> bool {
        self.has("replica")
    }

    /// Returns whether the holder is a frontend.
    pub fn is_frontend(&self) -> bool {
        self.has("frontend")
    }

    /// Returns whether the holder is the node with this role, cluster and id.
    pub fn is_node(&self, role: &str, cluster: u64, id: u64) -> bool {
        let wanted = format!("{role}/{cluster}/{id}");
        self.names.contains(&wanted)
    }

    /// Returns the identity URI to put into the certificate of the node with this role, cluster and id.
    pub fn uri_of_node(domain: &str, role: &str, cluster: u64, id: u64) -> String {
        Identity::uri(domain, &format!("{role}/{cluster}/{id}"))
    }

    /// Returns the identity URI for a name such as `admin`, `replica` or `frontend`.
    pub fn uri(domain: &str, name: &str) -> String {
        format!("{SCHEME}{domain}/{PATH_PREFIX}/{name}")
    }
}

impl std::fmt::Display for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.names.is_empty() { f.write_str("nobody") } else { f.write_str(&self.names.join(", ")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_names_whom_its_uris_name_and_nobody_else() {
        let node = Identity::uri_of_node("example.org", "datanode", 0, 7);
        assert_eq!(node, "spiffe://example.org/metasrv/datanode/0/7");
        let identity = Identity::named([node.as_str(), "https://example.org/metasrv/admin"].into_iter());
        assert!(identity.is_node("datanode", 0, 7));
        for (role, cluster, id) in
            [("datanode", 0, 8), ("datanode", 1, 7), ("flownode", 0, 7), ("datanode", 0, 77)]
        {
            assert!(!identity.is_node(role, cluster, id), "{role}/{cluster}/{id}");
        }
        assert!(!identity.is_admin() && !identity.is_replica() && !identity.is_frontend());
        assert_eq!(identity.to_string(), "datanode/0/7");
        let admin = Identity::named(["spiffe://x/metasrv/admin", "spiffe:///metasrv/replica"].into_iter());
        assert!(admin.is_admin() && !admin.is_replica(), "there is no domain in the second");
        let others = [
            "spiffe://x/metasrv/admins",
            "spiffe://x/admin",
            "spiffe://x/metasrvadmin",
            "spiffe://x/metasrv/",
        ];
        assert_eq!(Identity::named(others.into_iter().skip(1)), Identity::default());
        assert!(!Identity::named(others.into_iter()).is_admin());
        assert_eq!(Identity::default().to_string(), "nobody");
    }
}
