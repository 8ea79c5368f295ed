//! [`Agreement`]: gives a request the key on which the sidecars of a keyspace agree, whatever their own flags say.
//!
//! The leader lists the different rules, those of the oldest sidecar first. The first that finds a key decides. A sidecar
//! whose own rules find another key, or none, refuses the request.

use std::time::Duration;

use axum::http::StatusCode;
use axum::http::request::Parts;
use datanode::shard::Error;
use metasrv_proto::admin::{self, KeyspaceRules};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::key::{self, Key, KeySource};
use crate::path::{RoutePattern, Target, classify};
use crate::refusal::Refusal;
use crate::{Config, Rule};

/// The flags `--route` and `--key` of one sidecar.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
struct KeyRules {
    routes: Vec<RoutePattern>,
    keys: Vec<KeySource>,
}

impl KeyRules {
    /// Skips the flags that only a later release understands.
    fn from_wire(rules: &admin::KeyRules) -> KeyRules {
        let values = |name| rules.flags.iter().filter_map(move |flag| flag.strip_prefix(name));
        KeyRules {
            routes: values("--route ").flat_map(RoutePattern::parse).collect(),
            keys: values("--key ").flat_map(KeySource::parse).collect(),
        }
    }

    fn find(&self, parts: &Parts, hides_hooks: bool) -> Result<Option<Key>, Refusal> {
        match classify(&self.routes, parts.uri.path()) {
            Target::Owner(key) => Ok(Some(Key::public(key))),
            Target::Hook if hides_hooks => {
                Err(Refusal::new(StatusCode::NOT_FOUND, "paths below /metasrv are reserved for the sidecar"))
            }
            Target::Local | Target::Hook => key::find(&self.keys, &parts.uri, &parts.headers)
                .map_err(|why| Refusal::new(StatusCode::BAD_REQUEST, why)),
            Target::Invalid(why) => Err(Refusal::new(StatusCode::BAD_REQUEST, why)),
        }
    }
}

impl Config {
    /// Returns the flags `--route` and `--key`, as the sidecar reports them to metasrv.
    pub fn key_rules(&self) -> admin::KeyRules {
        let routes = self.routes.iter().map(|route| format!("--route {route}"));
        admin::KeyRules { flags: routes.chain(self.keys.iter().map(|key| format!("--key {key}"))).collect() }
    }
}

/// A sidecar's knowledge of the other sidecars' rules.
#[derive(PartialEq)]
enum Knowledge {
    /// No leader has compared the sidecars. The leader of this term has promised to.
    Pending(Option<u64>),
    /// The rules that decide, in order. Empty if all sidecars have the same.
    Variants(Vec<KeyRules>),
}

pub(crate) struct Agreement {
    own: KeyRules,
    knowledge: watch::Sender<Knowledge>,
    hides_hooks: bool,
    is_followed: bool,
}

impl Agreement {
    pub fn new(config: &Config) -> Agreement {
        Agreement {
            own: KeyRules { routes: config.routes.clone(), keys: config.keys.clone() },
            knowledge: watch::Sender::new(Knowledge::Pending(None)),
            hides_hooks: config.has(Rule::HooksAreHidden),
            is_followed: config.has(Rule::SidecarsAgreeOnKeys),
        }
    }

    /// Records the rules in a response that has a lease or rules. A leader of 0.1.4 sends none.
    pub fn record(&self, rules: Option<&KeyspaceRules>, term: u64) {
        self.knowledge.send_if_modified(|known| {
            let next = match (rules, &*known) {
                (Some(rules), _) if rules.is_complete => {
                    Knowledge::Variants(rules.variants.iter().map(KeyRules::from_wire).collect())
                }
                (Some(_), Knowledge::Pending(_)) => Knowledge::Pending(Some(term)),
                (None, Knowledge::Pending(promised)) if *promised != Some(term) => {
                    Knowledge::Variants(Vec::new())
                }
                _ => return false,
            };
            std::mem::replace(known, next) != *known
        });
    }

    pub fn is_known(&self) -> bool {
        matches!(*self.knowledge.borrow(), Knowledge::Variants(_))
    }

    /// Waits up to `limit` until the rules are known. Without any region, a sidecar may forward a request that has a key at
    /// once, because the key's owner checks it.
    pub async fn wait(&self, parts: &Parts, has_regions: bool, limit: Duration) -> Result<(), Refusal> {
        if !has_regions && !matches!(self.own.find(parts, self.hides_hooks), Ok(None)) {
            return Ok(());
        }
        let mut knowledge = self.knowledge.subscribe();
        let known = timeout(limit, knowledge.wait_for(|it| matches!(it, Knowledge::Variants(_))));
        let why =
            "the sidecar has not joined the cluster, and so does not know which requests the others route";
        known.await.map(drop).map_err(|_| Error::Retry(why.to_owned()).into())
    }

    /// Returns a request's key. The sidecar that has forwarded a request has agreed to its key, so this one need not.
    pub fn find_key(&self, parts: &Parts, is_forwarded: bool) -> Result<Option<Key>, Refusal> {
        let own = self.own.find(parts, self.hides_hooks)?;
        let Knowledge::Variants(variants) = &*self.knowledge.borrow() else { return Ok(own) };
        for rules in variants.iter().filter(|_| self.is_followed) {
            let Some(agreed) = rules.find(parts, self.hides_hooks)? else { continue };
            if is_forwarded || own.as_ref().is_some_and(|own| own.text == agreed.text) {
                return Ok(Some(agreed));
            }
            let why = "other sidecars of the keyspace route this request by a --route or --key that this one lacks. \
                `metactl status` names them";
            return Err(Error::Retry(why.to_owned()).into());
        }
        Ok(own)
    }
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    fn wire(flags: &str) -> admin::KeyRules {
        admin::KeyRules { flags: flags.split(',').filter(|it| !it.is_empty()).map(str::to_owned).collect() }
    }

    fn agreement(own: &str) -> Agreement {
        let knowledge = watch::Sender::new(Knowledge::Pending(None));
        Agreement { own: KeyRules::from_wire(&wire(own)), knowledge, hides_hooks: true, is_followed: true }
    }

    /// For any two sets of rules, the sidecars that accept a request give it the same key, and the owner does too.
    #[test]
    fn no_request_gets_two_keys() {
        let flags = [
            "--route /a/{key}",
            "--route /b/{key}",
            "--route /{key}",
            "--route /a/{x}/{key}",
            "--key query:k",
        ];
        let pairs = flags.iter().flat_map(|a| flags.iter().map(move |b| format!("{a},{b}")));
        let sets: Vec<String> = pairs.chain([String::new()]).collect();
        for (older, newer) in sets.iter().flat_map(|a| sets.iter().map(move |b| (a, b))) {
            let rules = KeyspaceRules { is_complete: true, variants: vec![wire(older), wire(newer)] };
            let sidecars = [older, newer].map(|own| agreement(own));
            sidecars.iter().for_each(|it| it.record(Some(&rules), 1));
            for target in ["/", "/?k=1", "/a/1", "/b/1?k=2", "/a/1/2", "/c"] {
                let parts = Request::get(target).body(()).unwrap().into_parts().0;
                let find = |sidecar: &Agreement, is_forwarded| sidecar.find_key(&parts, is_forwarded).ok();
                let accepted: Vec<_> = sidecars.iter().filter_map(|it| find(it, false)).collect();
                assert!(!accepted.is_empty(), "{older} {newer} {target}");
                let at_owners = sidecars.iter().map(|it| find(it, true).unwrap());
                assert!(
                    at_owners.chain(accepted.clone()).all(|key| key == accepted[0]),
                    "{older} {newer} {target}"
                );
            }
        }
    }

    #[test]
    fn a_pattern_survives_the_wire() {
        for text in ["/rooms/{room}/", "/v/{version}/a%2Fb c%7B/{key}", "/\u{e4}%25/{key}"] {
            let pattern = RoutePattern::parse(text).unwrap();
            assert_eq!(RoutePattern::parse(&pattern.to_string()), Ok(pattern));
        }
    }

    #[test]
    fn only_a_comparison_or_a_leader_that_makes_none_ends_the_wait() {
        let (sidecar, incomplete) = (agreement(""), KeyspaceRules::default());
        sidecar.record(Some(&incomplete), 1);
        sidecar.record(None, 1);
        assert!(!sidecar.is_known());
        sidecar.record(None, 2);
        assert!(sidecar.is_known());
        sidecar.record(Some(&KeyspaceRules { is_complete: true, variants: vec![wire("--key host")] }), 3);
        sidecar.record(Some(&incomplete), 4);
        assert!(matches!(&*sidecar.knowledge.borrow(), Knowledge::Variants(variants) if variants.len() == 1));
    }
}
