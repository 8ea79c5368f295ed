//! Determines which credentials the S3 client will use, and refuses variables that it would silently ignore.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use object_store::CredentialProvider;
use object_store::aws::{AwsCredential, AwsCredentialProvider};

use crate::diagnosis;
use crate::error::Error;

/// A source of credentials.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Source {
    Keys,
    WebIdentity,
    Task,
    PodIdentity,
    Instance,
}

impl Source {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Source::Keys => "AWS_ACCESS_KEY_ID",
            Source::WebIdentity => "a web identity token (IRSA)",
            Source::Task => "the ECS task's role",
            Source::PodIdentity => "EKS Pod Identity",
            Source::Instance => "the instance's role",
        }
    }

    /// Says what to check if the source supplies no credentials.
    fn advice(self) -> &'static str {
        match self {
            Source::WebIdentity => {
                "Check that the trust policy of AWS_ROLE_ARN admits this service account, that AWS_WEB_IDENTITY_TOKEN_FILE \
                 is readable, and that STS can be reached"
            }
            Source::Task => "Check that the task has a role",
            Source::PodIdentity => {
                "Check that its agent runs, and that the service account is associated with a role"
            }
            Source::Keys | Source::Instance => {
                "Attach a role to the instance, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            }
        }
    }
}

/// A provider whose errors name its source. They would otherwise look like errors of the S3 server.
#[derive(Debug)]
pub(crate) struct NamedProvider(pub Source, pub AwsCredentialProvider);

#[async_trait]
impl CredentialProvider for NamedProvider {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let NamedProvider(source, provider) = self;
        provider.get_credential().await.map_err(|error| {
            let (name, cause, advice) = (source.name(), diagnosis::cause(&error), source.advice());
            diagnosis::transient(format!("cannot get credentials from {name}: {cause}. {advice}"))
        })
    }
}

/// The `AWS_` variables by name.
pub(crate) type Variables = BTreeMap<String, String>;

/// Returns the source of the credentials. The sources are in the order of the S3 client.
pub(crate) fn source(variables: &Variables, has_endpoint: bool) -> Result<Source, Error> {
    let has = |name: &str| variables.contains_key(name);
    let invalid = |why: &str| Err(Error::Invalid(why.to_owned()));
    // These go into HTTP headers, and the S3 client panics on characters that a header cannot have.
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN", "AWS_TOKEN"] {
        if variables.get(name).is_some_and(|value| !value.bytes().all(|byte| byte.is_ascii_graphic())) {
            return invalid(&format!("{name} contains a space, a line break or a character outside ASCII"));
        }
    }
    let is_disabled =
        variables.get("AWS_EC2_METADATA_DISABLED").is_some_and(|it| it.eq_ignore_ascii_case("true"));
    match (has("AWS_ACCESS_KEY_ID"), has("AWS_SECRET_ACCESS_KEY")) {
        (true, true) => Ok(Source::Keys),
        (true, false) => invalid("AWS_ACCESS_KEY_ID is set, but AWS_SECRET_ACCESS_KEY is not"),
        (false, true) => invalid("AWS_SECRET_ACCESS_KEY is set, but AWS_ACCESS_KEY_ID is not"),
        _ if has("AWS_WEB_IDENTITY_TOKEN_FILE") && has("AWS_ROLE_ARN") => Ok(Source::WebIdentity),
        _ if has("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") => Ok(Source::Task),
        _ if has("AWS_CONTAINER_CREDENTIALS_FULL_URI") && has("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") => {
            Ok(Source::PodIdentity)
        }
        _ if has("AWS_PROFILE") => invalid(
            "AWS_PROFILE is set, but profiles are not read. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or unset \
             AWS_PROFILE to use the instance's role",
        ),
        // The client would otherwise query the instance metadata service, and send the machine's credentials to the endpoint.
        _ if has_endpoint => {
            invalid("an endpoint is set, but no credentials. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
        }
        _ if is_disabled => invalid(
            "AWS_EC2_METADATA_DISABLED is set, but no other credentials are. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        ),
        _ => Ok(Source::Instance),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(names: &[&str], has_endpoint: bool) -> Result<&'static str, String> {
        let variables = names.iter().map(|name| ((*name).to_owned(), "true".to_owned())).collect();
        source(&variables, has_endpoint).map(Source::name).map_err(|error| error.to_string())
    }

    #[test]
    fn the_instances_role_is_used_only_if_nothing_speaks_against_it() {
        assert_eq!(of(&[], false), Ok("the instance's role"));
        assert!(of(&[], true).is_err());
        for name in ["AWS_PROFILE", "AWS_EC2_METADATA_DISABLED"] {
            assert!(of(&[name], false).unwrap_err().starts_with(name));
            assert!(of(&[name, "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"], true).is_ok());
        }
    }

    #[test]
    fn the_roles_of_pods_work_with_an_endpoint() {
        assert!(of(&["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"], true).unwrap().contains("IRSA"));
        let pod = ["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"];
        assert_eq!(of(&pod, true), Ok("EKS Pod Identity"));
        assert!(of(&pod[..1], true).is_err());
    }
}
