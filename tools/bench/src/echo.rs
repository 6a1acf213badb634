//! An HTTP echo server built on the same HTTP library as Wallaby. The gap between its throughput
//! and Wallaby's is the cost of everything except HTTP.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Response;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::net::TcpListener;

/// Prints the listening address and serves until the process exits.
///
/// # Errors
///
/// Fails if the listener cannot be bound or cannot accept a connection.
pub async fn serve() -> io::Result<()> {
    serve_with(std::future::ready).await
}

/// Like [`serve`], but computes each response body with `handler`.
///
/// # Errors
///
/// Fails if the listener cannot be bound or cannot accept a connection.
pub async fn serve_with<F>(
    handler: impl Fn(Bytes) -> F + Clone + Send + Sync + 'static,
) -> io::Result<()>
where
    F: Future<Output = Bytes> + Send + 'static,
{
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await?;
    println!("{}", listener.local_addr()?);
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let handler = handler.clone();
        tokio::spawn(async move {
            let respond = |request: hyper::Request<Incoming>| {
                let handler = handler.clone();
                async move {
                    let body = request.into_body().collect().await;
                    let body = body.map(http_body_util::Collected::to_bytes);
                    let body = handler(body.unwrap_or_default()).await;
                    Ok::<_, Infallible>(Response::new(Full::new(body)))
                }
            };
            let builder = auto::Builder::new(TokioExecutor::new());
            let serving = builder.serve_connection(TokioIo::new(stream), service_fn(respond));
            // A client disconnect is not an error.
            drop(serving.await);
        });
    }
}
