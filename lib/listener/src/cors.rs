//! Cross-origin resource sharing (CORS) for the origins in `--allowed-origins`.

use actix_web::http::Method;
use actix_web::http::header::{self, HeaderMap, HeaderName, HeaderValue};
use actix_web::{HttpRequest, HttpResponse};

/// Parses a value of `--allowed-origins` into the form that browsers send.
///
/// # Errors
/// When the text is not a scheme, a host and an optional port.
pub fn parse_origin(text: &str) -> Result<String, &'static str> {
    const INVALID: &str = "expected an origin such as https://app.example.com:3000, without a path or wildcards";
    let text = text.trim_end_matches('/').to_ascii_lowercase();
    let (host, default_port) = match text.split_once("://") {
        Some(("http", host)) => (host, ":80"),
        Some(("https", host)) => (host, ":443"),
        _ => return Err(INVALID),
    };
    if host.is_empty() || !host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte)) {
        return Err(INVALID);
    }
    Ok(text.strip_suffix(default_port).unwrap_or(&text).to_owned())
}

/// Returns the request's origin if it is allowed.
pub(crate) fn allowed_origin<'a>(headers: &'a HeaderMap, origins: &[String]) -> Option<&'a HeaderValue> {
    origins.iter().find_map(|origin| headers.get(header::ORIGIN).filter(|given| *given == origin))
}

/// Returns the response if this is a preflight request from an allowed origin. Preflights carry no credentials.
pub(crate) fn preflight_response(request: &HttpRequest, origins: &[String]) -> Option<HttpResponse> {
    let asked = request.headers();
    if request.method() != Method::OPTIONS || allowed_origin(asked, origins).is_none() {
        return None;
    }
    let mut response = HttpResponse::NoContent();
    response.insert_header((header::ACCESS_CONTROL_ALLOW_METHODS, asked.get(header::ACCESS_CONTROL_REQUEST_METHOD)?));
    if let Some(names) = asked.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        response.insert_header((header::ACCESS_CONTROL_ALLOW_HEADERS, names));
    }
    Some(response.insert_header((header::ACCESS_CONTROL_MAX_AGE, "600")).finish())
}

/// Adds the CORS headers that let a web page from `origin` read the response and all its headers.
pub(crate) fn add_cors_headers(response: &mut HeaderMap, origin: HeaderValue) {
    let names: Vec<&str> = response.keys().map(HeaderName::as_str).collect();
    if let Ok(names) = names.join(", ").try_into() {
        response.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, names);
    }
    response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    response.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
    response.append(header::VARY, HeaderValue::from_static("origin"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_named_exactly() {
        assert_eq!(parse_origin("HTTPS://App.example:443/").as_deref(), Ok("https://app.example"));
        for invalid in ["*", "null", "app.example", "https://*.example", "https://app.example/page", "http://"] {
            assert!(parse_origin(invalid).is_err(), "{invalid}");
        }
    }
}
