//! A gRPC server that does nothing, as a floor for the cost of a request. It uses the same HTTP/2
//! library as the real server, and answers every call with a response header of revision 1.
//!
//! ```text
//! cargo run --release -p raftwright-server --example empty_handler -- 127.0.0.1:2379
//! etcd-load put 127.0.0.1:2379 --order random --processes PID
//! ```

use std::error::Error;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header};
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use tokio::net::{TcpListener, TcpStream};

/// The gRPC prefix of a message of four bytes, and a message whose `header.revision` is 1.
const RESPONSE: &[u8] = &[0, 0, 0, 0, 4, 0x0a, 2, 0x18, 1];

fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1).ok_or("usage: empty_handler HOST:PORT")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    runtime.block_on(async {
        let listener = TcpListener::bind(address).await?;
        loop {
            let (socket, _) = listener.accept().await?;
            socket.set_nodelay(true)?;
            // A connection fails only if its client does, and the client reports that.
            tokio::spawn(serve(socket));
        }
    })
}

async fn serve(socket: TcpStream) -> Result<(), h2::Error> {
    let mut builder = h2::server::Builder::new();
    builder.initial_connection_window_size(1 << 30);
    let mut connection = builder.handshake(socket).await?;
    while let Some((request, respond)) = connection.accept().await.transpose()? {
        tokio::spawn(answer(request, respond));
    }
    Ok(())
}

async fn answer(
    mut request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    while request.body_mut().data().await.transpose()?.is_some() {}
    let mut head = Response::new(());
    head.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let mut stream = respond.send_response(head, false)?;
    stream.send_data(Bytes::from_static(RESPONSE), false)?;
    let mut trailers = HeaderMap::new();
    trailers.insert(HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"));
    stream.send_trailers(trailers)
}
