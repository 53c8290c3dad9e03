//! A gRPC client for one connection. It neither retries nor reconnects.

use bytes::Bytes;
use h2::SendStream;
use h2::client::{Builder, ResponseFuture, SendRequest};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::grpc::{self, MessageReader};
use crate::{Code, Message, Method, Status};

/// The maximum size of a response message: 2 GiB, as in etcd's own client.
const MAX_RESPONSE: usize = i32::MAX as usize;
/// The flow control window of each stream. The connection's window is four times as large.
const WINDOW: u32 = 4 << 20;

/// A connection, shared by all clones. It closes when all clones and streams have been dropped.
#[derive(Debug, Clone)]
pub struct Client {
    requests: SendRequest<Bytes>,
    origin: String,
    /// Metadata for each call, such as `token`.
    pub metadata: HeaderMap,
}

/// A call with any number of requests and responses. Dropping it cancels the call.
#[derive(Debug)]
pub struct Stream {
    requests: SendStream<Bytes>,
    head: ResponseFuture,
    responses: Option<MessageReader>,
}

impl Client {
    /// Performs the HTTP/2 handshake on a connection to `origin`, such as `http://127.0.0.1:2379`.
    /// Must run in a tokio runtime.
    ///
    /// # Errors
    /// When the connection breaks.
    pub async fn new(
        socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        origin: &str,
    ) -> Result<Self, Status> {
        let mut builder = Builder::new();
        builder.initial_window_size(WINDOW).initial_connection_window_size(4 * WINDOW);
        let (requests, connection) = builder.handshake(socket).await?;
        tokio::spawn(connection);
        let metadata = [(CONTENT_TYPE, grpc::CONTENT_TYPE), (http::header::TE, HeaderValue::from_static("trailers"))];
        Ok(Self { requests, origin: origin.to_owned(), metadata: metadata.into_iter().collect() })
    }

    /// Makes a unary call.
    ///
    /// # Errors
    /// The error status that the server returned, or [`Code::Unavailable`] when the connection breaks.
    pub async fn call_unary<R: Message>(&self, method: Method, request: &impl Message) -> Result<R, Status> {
        let mut stream = self.start_server_stream(method, request).await?;
        let response = stream.next().await?;
        stream.next::<R>().await?;
        response.ok_or_else(|| Status::new(Code::Internal, "the call ended without a response"))
    }

    /// Starts a server-streaming call. Fails like [`Self::call_unary`].
    pub async fn start_server_stream(&self, method: Method, request: &impl Message) -> Result<Stream, Status> {
        let mut stream = self.start_bidi_stream(method).await?;
        stream.send_bytes(grpc::encode_frame(request), true);
        Ok(stream)
    }

    /// Starts a bidirectional streaming call. Fails like [`Self::call_unary`].
    pub async fn start_bidi_stream(&self, method: Method) -> Result<Stream, Status> {
        let request = Request::post([&self.origin, method.grpc_path()].concat()).body(());
        let mut request = request.map_err(|error| Status::new(Code::InvalidArgument, error.to_string()))?;
        request.headers_mut().clone_from(&self.metadata);
        let (head, requests) = self.requests.clone().ready().await?.send_request(request, false)?;
        Ok(Stream { requests, head, responses: None })
    }
}

impl Stream {
    /// Queues a request. If the server has already ended the call, [`Self::next`] returns the reason.
    ///
    /// The queue has no limit of its own. A caller with many requests must wait for their responses from time to time.
    pub fn send(&mut self, request: &impl Message) {
        self.send_bytes(grpc::encode_frame(request), false);
    }

    /// Like [`Self::send`], but for raw bytes. `is_last` closes the request stream.
    pub fn send_bytes(&mut self, bytes: Bytes, is_last: bool) {
        let _ = self.requests.send_data(bytes, is_last);
    }

    /// Returns the next response, or `None` at the end. Cancel-safe. Do not call it again after `None` or an error.
    ///
    /// # Errors
    /// Like [`Client::call_unary`].
    pub async fn next<R: Message>(&mut self) -> Result<Option<R>, Status> {
        self.next_bytes().await?.map(grpc::decode_message).transpose()
    }

    /// Like [`Self::next`], but leaves the response encoded.
    pub async fn next_bytes(&mut self) -> Result<Option<Bytes>, Status> {
        let responses = match &mut self.responses {
            Some(responses) => responses,
            None => {
                let (head, body) = (&mut self.head).await?.into_parts();
                if let Some(result) = grpc::read_status(&head.headers) {
                    return result.map(|()| None);
                }
                self.responses.insert(MessageReader::new(body, MAX_RESPONSE))
            }
        };
        match responses.next(|_| Ok(())).await? {
            Some(bytes) => Ok(Some(bytes)),
            None => match grpc::read_status(&responses.read_trailers().await?) {
                Some(result) => result.map(|()| None),
                None => Err(Status::new(Code::Unavailable, "the response ended without a gRPC status")),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;
    use crate::messages::Empty;

    #[tokio::test]
    async fn a_refusal_that_overtakes_the_request_is_not_lost() {
        let (near, far) = tokio::io::duplex(1024);
        tokio::spawn(async {
            let mut connection = h2::server::handshake(far).await.unwrap();
            while let Some(Ok((_, mut respond))) = connection.accept().await {
                let mut response = http::Response::new(());
                grpc::write_status(&Err(Status::OVERLOADED), response.headers_mut());
                respond.send_response(response, true).unwrap();
            }
        });
        let client = Client::new(near, "http://test").await.unwrap();
        let mut stream = client.start_bidi_stream(Method::Watch).await.unwrap();
        poll_fn(|cx| stream.requests.poll_reset(cx)).await.unwrap();
        stream.send(&Empty {});
        stream.send_bytes(Bytes::new(), true);
        assert_eq!(stream.next::<Empty>().await, Err(Status::OVERLOADED));
    }
}
