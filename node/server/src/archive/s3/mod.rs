//! Configures the S3 client from the `AWS_*` variables, and explains its errors.

mod responses;

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use muster_common::settings::{Kind, Mistake, Role, Setting, Source, trim_credential};
use muster_common::tls;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::client::HttpError;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientConfigKey, ClientOptions, ObjectStore, RetryConfig, RetryError};

use self::responses::CheckingConnector;
use super::bucket::Failure;

/// The error codes with a status of 400 after which a retry may succeed. Most come from STS, which reports an invalid or
/// expired token also while it cannot reach the identity provider, or until the token's file is renewed.
const TRANSIENT_CODES: [&str; 6] = [
    "RequestTimeout",
    "Throttling",
    "ThrottlingException",
    "IDPCommunicationError",
    "InvalidIdentityToken",
    "ExpiredTokenException",
];

/// What to do about a certificate error, by a part of its text. The HTTP client hides the error's type.
const CERTIFICATE_ADVICE: [(&str, &str); 4] = [
    ("UnknownIssuer", "the store's certificate was signed by an unknown CA; set AWS_CA_BUNDLE to a file with that CA"),
    (
        "CaUsedAsEndEntity",
        "the store presents a CA certificate as its own; reissue it with `-addext basicConstraints=critical,CA:FALSE`, \
         and set AWS_CA_BUNDLE to the new certificate",
    ),
    ("not valid for name", "use a host name in AWS_ENDPOINT_URL that the store's certificate lists"),
    ("invalid peer certificate", "check the store's certificate, AWS_CA_BUNDLE and this machine's clock"),
];

/// Creates a client for the objects below `path`. Blocks.
pub(super) fn connect(bucket: &str, path: &str) -> Result<Arc<dyn ObjectStore>, Failure> {
    // This fails only if the provider is already installed.
    let _: Result<_, _> = tls::crypto_provider().as_ref().clone().install_default();
    let variables =
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let variables = variables.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty()).collect();
    let store = configure(&variables).map_err(Failure::Permanent)?.with_bucket_name(bucket).build()?;
    Ok(Arc::new(PrefixStore::new(store, path)))
}

/// Applies the grammar of settings. A stray quote would otherwise reach the signature, and only cause a denial.
fn check_variable(name: &str, value: &str) -> Result<(), String> {
    let setting = Setting::of_variable(name, value.into());
    let kind = match name.trim_start_matches("AWS_") {
        "ACCESS_KEY_ID" | "REGION" | "DEFAULT_REGION" | "ROLE_ARN" | "ROLE_SESSION_NAME" => Kind::Name,
        "ENDPOINT" | "ENDPOINT_URL" | "ENDPOINT_URL_S3" | "ENDPOINT_URL_STS" => Kind::Name,
        "CA_BUNDLE" | "WEB_IDENTITY_TOKEN_FILE" => Kind::Path,
        // A secret may have any character, but hardly the same quote at both ends.
        "SECRET_ACCESS_KEY" | "SESSION_TOKEN"
            if ['"', '\''].iter().any(|it| value.strip_circumfix(*it, *it).is_some()) =>
        {
            return Err(setting.invalid(Mistake::Quote));
        }
        _ => return Ok(()),
    };
    // A store of one's own may have a user with `$`, and there is no flag to give that as it is.
    let role = if name == "AWS_ACCESS_KEY_ID" { Role::Member } else { Role::Observer };
    setting.check(kind, role).map(drop)
}

fn configure(variables: &BTreeMap<String, String>) -> Result<AmazonS3Builder, String> {
    let mut variables = variables.clone();
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION"] {
        let Some(value) = variables.get_mut(name) else { continue };
        *value = trim_credential(value, &Source::Variable).to_owned();
        if value.contains(char::is_control) {
            return Err(format!("{name} contains a newline or another control character"));
        }
    }
    variables.iter().try_for_each(|(name, value)| check_variable(name, value))?;
    // `Bucket` has the timeouts and the long retries.
    let mut options = ClientOptions::new().with_timeout_disabled();
    let retries = RetryConfig { max_retries: 3, retry_timeout: Duration::from_secs(3), ..RetryConfig::default() };
    if let Some(path) = variables.get("AWS_CA_BUNDLE") {
        let cas = read_ca_bundle(path).map_err(|error| format!("cannot use AWS_CA_BUNDLE {path}: {error}"))?;
        options = cas.into_iter().fold(options, ClientOptions::with_root_certificate);
    }
    let mut builder =
        AmazonS3Builder::new().with_client_options(options).with_retry(retries).with_http_connector(CheckingConnector);
    // A bucket with Object Lock refuses uploads without a checksum. Amazon's own clients have the same switch.
    if variables.get("AWS_REQUEST_CHECKSUM_CALCULATION").is_none_or(|it| !it.eq_ignore_ascii_case("when_required")) {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    for (name, value) in &variables {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }

    let keys = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    let Some((key, endpoint)) = keys.into_iter().find_map(|key| Some((key, builder.get_config_value(&key)?))) else {
        return Ok(builder);
    };
    let endpoint = without_user_info(&endpoint);
    builder = builder.with_config(key, &endpoint);
    let has_tls_for_credentials = variables.contains_key("AWS_WEB_IDENTITY_TOKEN_FILE")
        || variables.get("AWS_CONTAINER_CREDENTIALS_FULL_URI").is_some_and(|url| url.starts_with("https:"));
    match endpoint.parse::<http::Uri>().as_ref().map(http::Uri::scheme_str) {
        Ok(Some("https")) => Ok(builder),
        Ok(Some("http")) if has_tls_for_credentials => Ok(builder.with_allow_http(true)),
        // The client would otherwise refuse to start on a machine without CA certificates.
        Ok(Some("http")) => Ok(builder
            .with_allow_http(true)
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates), "true")),
        _ => Err(format!("invalid AWS_ENDPOINT_URL `{endpoint}`; write https://HOST:PORT")),
    }
}

fn read_ca_bundle(path: &str) -> Result<Vec<Certificate>, Box<dyn Error>> {
    // The caller names the file.
    let pem = tls::Source::file(path).read().map_err(|error| error.source().unwrap_or(&error).to_string())?;
    let cas = Certificate::from_pem_bundle(&pem)?;
    if cas.is_empty() { Err("it contains no certificate in PEM".into()) } else { Ok(cas) }
}

/// Removes `USER:PASSWORD@` from a URL. S3 does not use it, and errors would show it.
fn without_user_info(url: &str) -> String {
    match (url.split_once("://"), url.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, rest))) => format!("{scheme}://{rest}"),
        (None, Some((_, rest))) => rest.to_owned(),
        (_, None) => url.to_owned(),
    }
}

/// Reduces an error to its cause. The whole error has a page of XML, with details of the credentials.
impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Self {
        let text = error.to_string();
        let chain = Vec::from_iter(std::iter::successors(Some(&error as &dyn Error), |error| (*error).source()));
        let cause = format!("{:.300}", chain[chain.len() - 1].to_string().replace('\n', " "));
        let status = chain.iter().find_map(|error| error.downcast_ref::<RetryError>()?.status());
        let code = xml_element(&text, "Code");
        let host = text.split_once("://").and_then(|(_, url)| url.split(['/', ' ']).next());

        if let Some((_, advice)) = CERTIFICATE_ADVICE.iter().find(|(sign, _)| cause.contains(sign)) {
            return Self::Permanent(format!("{cause} ({advice})"));
        }
        let message = match (code, xml_element(&text, "Message"), host) {
            // Without other credentials, the client asks the metadata service of EC2.
            _ if text.contains("/latest/api/token") => format!(
                "found no credentials, and EC2's metadata service failed ({cause}); outside EC2, set AWS_ACCESS_KEY_ID \
                 and AWS_SECRET_ACCESS_KEY"
            ),
            (Some(code), Some(message), _) => format!("{} ({code})", message.trim_end_matches('.')),
            (_, _, Some(host)) => format!("the request to {host} failed: {cause}"),
            (_, _, None) => cause,
        };
        let is_transient = match status {
            Some(StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS) => true,
            Some(status) => status.is_server_error() || code.is_some_and(|code| TRANSIENT_CODES.contains(&code)),
            // The connection has failed, or the response is garbled. Other errors come from the settings or a directory.
            None => {
                chain.iter().any(|error| error.is::<HttpError>() || error.is::<quick_xml::DeError>())
                    || text.contains("Invalid AssumeRoleWithWebIdentity response")
            }
        };
        match error {
            object_store::Error::NotFound { .. } => Self::NotFound(message),
            _ if is_transient => Self::Transient(message),
            _ => Self::Permanent(message),
        }
    }
}

fn xml_element<'a>(text: &'a str, tag: &str) -> Option<&'a str> {
    text.split_once(&format!("<{tag}>"))?.1.split('<').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configured(name: &str, value: &str) -> Result<AmazonS3Builder, String> {
        configure(&BTreeMap::from([(name.to_owned(), value.to_owned())]))
    }

    #[test]
    fn the_password_in_an_endpoint_is_never_shown() {
        let builder = configured("AWS_ENDPOINT_URL", "http://ann:p/a@ss@host:9000").unwrap();
        assert_eq!(builder.get_config_value(&AmazonS3ConfigKey::Endpoint).unwrap(), "http://host:9000");
        assert!(!configured("AWS_ENDPOINT_URL", "ann:pass@host").unwrap_err().contains("pass"));
    }

    #[test]
    fn text_that_only_a_shell_would_have_changed_is_refused() {
        for name in
            ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_ENDPOINT_URL"]
        {
            assert!(configured(name, "\"text\"").unwrap_err().contains("with a quote"), "{name}");
        }
        assert!(configured("AWS_REGION", "${REGION}").unwrap_err().contains("would have expanded"));
        assert!(configured("AWS_SECRET_ACCESS_KEY", "$ecret'").is_ok());
        assert!(configured("AWS_ACCESS_KEY_ID", "svc$backup").is_ok());
    }

    #[test]
    fn a_key_loses_its_final_newline() {
        let builder = configured("AWS_SECRET_ACCESS_KEY", "key\r\n").unwrap();
        assert_eq!(builder.get_config_value(&AmazonS3ConfigKey::SecretAccessKey).unwrap(), "key");
        assert!(configured("AWS_SECRET_ACCESS_KEY", "k\ney").is_err());
    }

    #[test]
    fn uploads_have_a_checksum_unless_it_is_turned_off() {
        let has_checksum = |value| {
            let builder = configured("AWS_REQUEST_CHECKSUM_CALCULATION", value).unwrap();
            builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_some()
        };
        assert!(has_checksum("when_supported") && !has_checksum("when_required"));
    }

    #[test]
    fn a_store_without_tls_leaves_the_cas_to_sts() {
        let lacks_cas = |name: &str| {
            let variables = [("AWS_ENDPOINT_URL", "http://host:9000"), (name, "value")];
            let builder = configure(&variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
            builder.unwrap().get_config_value(&AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates))
        };
        assert_eq!(lacks_cas("AWS_ACCESS_KEY_ID").unwrap(), "true");
        assert_eq!(lacks_cas("AWS_WEB_IDENTITY_TOKEN_FILE").unwrap(), "false");
    }

    #[test]
    fn a_ca_bundle_without_certificates_is_refused() {
        assert!(configured("AWS_CA_BUNDLE", "/dev/null").unwrap_err().contains("no certificate"));
    }
}
