//! The event loop of a remote client.
//!
//! [`ClientCore`] contains the client's logic, such as sessions, retries and the choice of
//! endpoint, but does no I/O. The driver passes it new operations, received frames and the current
//! time. The driver then executes the core's outputs by connecting, sending requests and delivering
//! results.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use raftwright_core::Time;
use raftwright_protocol::client_core::{
    ClientCore, ClientError, ClientNotice, OpId, Output, Settings, Success,
};
use raftwright_protocol::hello::{PeerIdentity, Welcome};
use raftwright_protocol::wire::{COMMAND_BYTES_MAX, Frame};
use raftwright_protocol::{Address, Rejection, Reply};
use raftwright_replica::server::{ConnectionId, Operation};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::batch::Submission;
use crate::clients::admin::timeout_ms;
use crate::clients::remote_client::ClientOptions;
use crate::clients::tunnel::{Tunnel, TunnelConnection};
use crate::event::ReactorEvent;
use crate::net::connection::Connection;
use crate::net::dial::{DialError, dial_and_handshake, parse};
use crate::net::handshake_socket::HandshakeSocket;
use crate::security::policy::Security;

/// The number of a connection attempt, and its result.
type DialResult = (u64, Result<Dialled, DialError>);

/// An established connection to a server, either direct or through a [`Tunnel`].
enum Dialled {
    Socket(Box<(HandshakeSocket, Welcome)>),
    Tunnel(Arc<dyn TunnelConnection>),
}

/// Runs the operations of a [`Client`](crate::client::Client) by connecting its [`ClientCore`] to
/// the network and the clock.
pub(crate) struct Driver {
    core: ClientCore,
    endpoints: Vec<String>,
    /// The identity that the client sends in each handshake.
    identity: PeerIdentity,
    time_limit: Duration,
    security: Arc<Security>,
    notices: Option<Box<dyn FnMut(ClientNotice) + Send>>,
    submissions: mpsc::UnboundedReceiver<Submission>,
    /// Where to send the result of each operation in progress.
    result_senders: BTreeMap<OpId, oneshot::Sender<Result<Success, ClientError>>>,
    dial_sender: mpsc::UnboundedSender<DialResult>,
    dial_results: mpsc::UnboundedReceiver<DialResult>,
    event_sender: mpsc::UnboundedSender<ReactorEvent>,
    /// Events from the connection's I/O tasks.
    events: mpsc::UnboundedReceiver<ReactorEvent>,
    /// The number of the current connection or connection attempt. Events from earlier ones are
    /// ignored.
    attempt: u64,
    connection: Option<Arc<Connection>>,
    tunnel: Option<Arc<dyn Tunnel>>,
    /// The open tunnel connection, which is used instead of `connection`.
    tunnelled: Option<Arc<dyn TunnelConnection>>,
    /// One task per request or ping in flight on `tunnelled`. Closing the connection aborts them.
    exchanges: JoinSet<Result<Frame, DialError>>,
    started_at: Instant,
    /// Outputs of `core` that have not been executed yet.
    outputs: Vec<Output>,
}

impl Driver {
    pub(crate) fn new(
        endpoints: impl IntoIterator<Item = Address>,
        options: ClientOptions,
        submissions: mpsc::UnboundedReceiver<Submission>,
    ) -> Self {
        let endpoints: Vec<_> = endpoints.into_iter().map(|address| address.to_string()).collect();
        let timeout = timeout_ms(options.timeout);
        let secret = rand::random();
        let mut core = ClientCore::new(Settings {
            endpoints: endpoints.clone(),
            timeout,
            one_shot: options.one_shot,
            command_bytes_max: COMMAND_BYTES_MAX,
            seed: rand::random(),
            secret,
        });
        if options.fail_fast {
            core.fail_fast();
            // Connecting through a tunnel includes a login, which can take seconds. There is no
            // second attempt, so this one may use all the time.
            if options.tunnel.is_some() {
                core.set_silence_limit(timeout);
            }
        }
        let (dial_sender, dial_results) = mpsc::unbounded_channel();
        let (event_sender, events) = mpsc::unbounded_channel();
        let state_machine = options.state_machine.unwrap_or_default().into();
        Self {
            core,
            endpoints,
            identity: PeerIdentity { incarnation: secret, state_machine, ..Default::default() },
            time_limit: Duration::from_millis(timeout),
            security: Arc::new(Security {
                secret: options.cluster_secret,
                login: options.certificate,
                insecure: options.insecure,
                peers: options.peers,
                local_servers: options.local_servers,
                ..Security::default()
            }),
            notices: options.notices,
            submissions,
            result_senders: BTreeMap::new(),
            dial_sender,
            dial_results,
            event_sender,
            events,
            attempt: 0,
            connection: None,
            tunnel: options.tunnel,
            tunnelled: None,
            exchanges: JoinSet::new(),
            started_at: Instant::now(),
            outputs: Vec::new(),
        }
    }

    /// Runs the client's operations until the client is dropped.
    pub(crate) async fn run(mut self) {
        // All deadlines share one timer. Most deadlines are canceled before they are due, so the
        // timer is reset only if it has expired or has to fire earlier.
        let mut timer = pin!(sleep_until(self.started_at));
        loop {
            let deadline = self.core.next_deadline();
            let at = self.started_at + Duration::from_millis(deadline.map_or(0, |time| time.0));
            if deadline.is_some() && (timer.is_elapsed() || at < timer.deadline()) {
                timer.as_mut().reset(at);
            }
            tokio::select! {
                biased;
                Some(incoming) = self.events.recv() => self.handle_event(incoming),
                Some(dialled) = self.dial_results.recv() => self.handle_dial_result(dialled),
                Some(Ok(answer)) = self.exchanges.join_next() => self.handle_exchange(answer),
                submission = self.submissions.recv() => match submission {
                    Some(submission) => self.handle_submission(submission),
                    None => break,
                },
                () = &mut timer, if deadline.is_some() => {}
            }
            self.run_cycle();
        }
        self.close_connection();
    }

    /// Processes all other pending events and submissions before it flushes the connection, so that
    /// the resulting requests share one write to the socket.
    fn run_cycle(&mut self) {
        while let Ok(incoming) = self.events.try_recv() {
            self.handle_event(incoming);
        }
        while let Ok(submission) = self.submissions.try_recv() {
            self.handle_submission(submission);
        }
        let now = self.now();
        if self.core.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.core.timer(now, &mut self.outputs);
        }

        let mut outputs = std::mem::take(&mut self.outputs);
        for output in outputs.drain(..) {
            self.execute_output(output);
        }
        self.outputs = outputs;
        if let Some(connection) = &self.connection {
            connection.flush();
        }
    }

    fn now(&self) -> Time {
        Time(u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Passes a new operation to the core.
    fn handle_submission(&mut self, submission: Submission) {
        let Operation { id, op, .. } = submission.operation;
        self.result_senders.insert(id, submission.done);
        self.core.submit(self.now(), id, op, &mut self.outputs);
    }

    /// Handles an event from the client's connection.
    fn handle_event(&mut self, incoming: ReactorEvent) {
        let now = self.now();
        match incoming {
            ReactorEvent::Frames { connection, frames } if connection.0 == self.attempt => {
                for frame in frames {
                    self.handle_frame(now, frame);
                }
                if let Some(connection) = &self.connection {
                    connection.resume();
                }
            }
            ReactorEvent::Closed { connection, .. } if connection.0 == self.attempt => {
                self.close_connection();
                self.core.disconnected(now, &mut self.outputs);
            }
            // On a slow connection, a large request or response delays pings and pongs. Progress in
            // either direction also shows that the server is alive.
            ReactorEvent::Arriving { connection } if connection.0 == self.attempt => {
                self.core.arriving(now, &mut self.outputs);
            }
            ReactorEvent::Wrote { connection } | ReactorEvent::Drained { connection }
                if connection.0 == self.attempt =>
            {
                self.core.heard(now, &mut self.outputs);
            }
            // The event belongs to an earlier connection, or does not concern clients.
            _ => {}
        }
    }

    fn handle_frame(&mut self, now: Time, frame: Frame) {
        match frame {
            Frame::Reply { id, reply } => self.core.reply(now, id, reply, &mut self.outputs),
            Frame::Pong { .. } => self.core.heard(now, &mut self.outputs),
            Frame::Ping { nonce } => self.push(Frame::Pong { nonce, date_ms: 0 }),
            // A frame that this version does not support, or that is not for clients.
            _ => {}
        }
    }

    /// Handles the result of a request or ping that was sent through the tunnel.
    fn handle_exchange(&mut self, answer: Result<Frame, DialError>) {
        match answer {
            Ok(frame) => self.handle_frame(self.now(), frame),
            Err(_) => {
                self.close_connection();
                self.core.disconnected(self.now(), &mut self.outputs);
            }
        }
    }

    /// Handles the result of connecting to a server.
    fn handle_dial_result(&mut self, (attempt, result): DialResult) {
        if attempt != self.attempt {
            return;
        }
        let now = self.now();
        match result {
            Ok(Dialled::Tunnel(connection)) => {
                if let Some(cluster) = connection.cluster() {
                    self.core.set_cluster(cluster, &mut self.outputs);
                }
                self.tunnelled = Some(connection);
                self.core.connected(now, &mut self.outputs);
            }
            Ok(Dialled::Socket(welcomed)) => {
                let (socket, welcome) = *welcomed;
                if let Some(cluster) = welcome.from.cluster {
                    self.core.set_cluster(cluster, &mut self.outputs);
                }
                let connection = Connection::start(
                    ConnectionId(attempt),
                    socket,
                    self.event_sender.clone(),
                    Arc::default(),
                );
                connection.allow_large_frames();
                self.connection = Some(connection);
                self.core.connected(now, &mut self.outputs);
            }
            Err(DialError::Denied(reason)) => self.core.denied(now, &reason, &mut self.outputs),
            Err(DialError::Failed(error) | DialError::NoTunnel(error)) => {
                self.core.connect_failed(now, error, &mut self.outputs)
            }
        }
    }

    /// Executes one output of the core.
    fn execute_output(&mut self, output: Output) {
        match output {
            Output::Dial(position) => self.dial(position),
            Output::Close => self.close_connection(),
            Output::Send { request, body, .. } => {
                self.push(Frame::Request { id: request, request: body });
            }
            Output::Ping(nonce) => self.push(Frame::Ping { nonce }),
            Output::Done(id, result) => {
                if let Some(done) = self.result_senders.remove(&id) {
                    // The requester may have stopped waiting.
                    let _sent = done.send(result.map(|success| *success));
                }
            }
            Output::Notice(notice) => {
                if let Some(notices) = &mut self.notices {
                    notices(notice);
                }
            }
        }
    }

    /// Queues a frame on the client's connection.
    fn push(&mut self, frame: Frame) {
        if let Some(connection) = &self.connection {
            connection.push(frame.encode(), None);
        } else if let Some(connection) = self.tunnelled.clone() {
            self.exchanges.spawn(exchange(connection, self.identity.incarnation, frame));
        }
    }

    /// Closes the connection. Later events from it, or from a connection attempt in progress, are
    /// ignored.
    fn close_connection(&mut self) {
        self.attempt += 1;
        self.tunnelled = None;
        self.exchanges = JoinSet::new();
        if let Some(connection) = self.connection.take() {
            connection.close();
        }
    }

    /// Starts connecting to the endpoint at index `position` in the endpoint list.
    fn dial(&mut self, position: usize) {
        self.close_connection();
        let attempt = self.attempt;
        let Some(address) = self.endpoints.get(position).cloned() else { return };
        let time_limit = self.time_limit;
        let dial_sender = self.dial_sender.clone();
        let security = Arc::clone(&self.security);
        let from = self.identity.clone();
        let tunnel = self.tunnel.clone();
        tokio::spawn(async move {
            let socket = async {
                let welcomed = dial_and_handshake(&address, &security, from, time_limit).await;
                welcomed.map(Box::new).map(Dialled::Socket)
            };
            let result = match tunnel {
                Some(tunnel) => match open_tunnel(&*tunnel, &address, time_limit).await {
                    // The endpoint may be a member's native port, so try a direct connection.
                    Err(error @ DialError::NoTunnel(_)) => socket.await.or(Err(error)),
                    result => result,
                },
                None => socket.await,
            };
            // The driver may have exited.
            let _sent = dial_sender.send((attempt, result));
        });
    }
}

async fn open_tunnel(
    tunnel: &dyn Tunnel,
    address: &str,
    time_limit: Duration,
) -> Result<Dialled, DialError> {
    let connected = timeout(time_limit, tunnel.connect(parse(address)?)).await;
    connected.map_err(io::Error::from)?.map(Dialled::Tunnel)
}

/// Sends a request or a ping through a tunnel, and converts the response into the frame that a
/// direct connection would have delivered.
async fn exchange(
    connection: Arc<dyn TunnelConnection>,
    secret: u128,
    frame: Frame,
) -> Result<Frame, DialError> {
    let Frame::Request { id, .. } = frame else {
        return connection.ping().await.map(|()| Frame::Pong { nonce: 0, date_ms: 0 });
    };
    let answer = connection.send(secret, frame.to_bytes()).await;
    let reply = match answer.map(|bytes| Frame::from_bytes(&bytes)) {
        Ok(Some(Frame::Reply { reply, .. })) => reply,
        Ok(_) => return Err(DialError::failed("the tunnel returned an invalid reply")),
        Err(DialError::Denied(reason)) => {
            Reply { answer: Rejection::not_applied(reason).into(), forwarded_to: None }
        }
        Err(failed) => return Err(failed),
    };
    Ok(Frame::Reply { id, reply })
}
