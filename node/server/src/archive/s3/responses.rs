//! Turns responses that only look like a success, or like a missing object, into failed requests.
//!
//! S3 may send an error or broken XML with status 200, and a proxy may send a web page. object_store takes any XML
//! document for an empty listing, and a truncated listing without a continuation token for a complete one.

use http::header::{CONTENT_TYPE, ETAG};
use http::{Method, StatusCode};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use serde::Deserialize;
use serde::de::IgnoredAny;

/// Creates HTTP clients that check their responses.
#[derive(Debug)]
pub(super) struct CheckingConnector;

#[derive(Debug)]
struct CheckingClient(HttpClient);

/// What object_store ignores in a listing. The variant is the name of the root element.
#[derive(Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
enum Document {
    ListBucketResult { is_truncated: bool, next_continuation_token: Option<String>, error: Option<IgnoredAny> },
}

impl HttpConnector for CheckingConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(CheckingClient(ReqwestConnector::default().connect(options)?)))
    }
}

#[async_trait::async_trait]
impl HttpService for CheckingClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // Requests for credentials pass through here too, but are not signed.
        let is_read = request.method() == Method::GET && request.headers().contains_key("x-amz-date");
        let is_listing = request.uri().query().is_some_and(|query| query.split('&').any(|it| it == "list-type=2"));
        let response = self.0.execute(request).await?;
        let (status, headers) = (response.status(), response.headers());

        let is_html = headers.get(CONTENT_TYPE).is_some_and(|it| it.as_bytes().starts_with(b"text/html"));
        let is_object = status.is_success() && headers.contains_key(ETAG);
        if is_read && is_html && !is_object && (status.is_success() || status == StatusCode::NOT_FOUND) {
            return Err(invalid_response(format!("it sent a web page with status {status}, and no response of S3")));
        }
        if !is_listing || !status.is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = body.bytes().await?;
        check_listing(&body).map_err(|why| invalid_response(format!("it sent an invalid listing: {why}")))?;
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

fn check_listing(body: &[u8]) -> Result<(), String> {
    let Document::ListBucketResult { is_truncated, next_continuation_token, error } =
        quick_xml::de::from_reader(body).map_err(|error| error.to_string())?;
    if error.is_some() {
        return Err("it ends with an error".to_owned());
    }
    if is_truncated && next_continuation_token.is_none_or(|token| token.is_empty()) {
        return Err("it is truncated, but has no continuation token".to_owned());
    }
    Ok(())
}

fn invalid_response(why: String) -> HttpError {
    HttpError::new_boxed(HttpErrorKind::Decode, why.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(rest: &str) -> String {
        format!(
            "<?xml version=\"1.0\"?>\n<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{rest}\
             <Contents><Key>a</Key></Contents><CommonPrefixes><Prefix>b/</Prefix></CommonPrefixes></ListBucketResult>"
        )
    }

    #[test]
    fn only_a_whole_listing_is_believed() {
        let last_page = listing("<IsTruncated>false</IsTruncated><NextContinuationToken/>");
        let first_page = listing("<IsTruncated>true</IsTruncated><NextContinuationToken>a</NextContinuationToken>");
        for whole in [last_page, first_page] {
            assert_eq!(check_listing(whole.as_bytes()), Ok(()));
            for length in 0..whole.len() {
                assert!(check_listing(&whole.as_bytes()[..length]).is_err(), "{}", &whole[..length]);
            }
        }
        for invalid in [
            "<Error><Code>InternalError</Code></Error>",
            "<html><body>Please log in</body></html>",
            "<ListAllMyBucketsResult><IsTruncated>false</IsTruncated></ListAllMyBucketsResult>",
            "ListBucketResult",
            &listing(""),
            &listing("<IsTruncated>true</IsTruncated>"),
            &listing("<IsTruncated>true</IsTruncated><NextContinuationToken/>"),
            &listing("<IsTruncated>false</IsTruncated><Error><Code>InternalError</Code></Error>"),
        ] {
            assert!(check_listing(invalid.as_bytes()).is_err(), "{invalid}");
        }
    }
}
