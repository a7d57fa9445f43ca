//! Tests of shutdown. A server must exit when it receives a signal, even if writes to its output
//! block.

use std::io::{self, PipeReader, PipeWriter, Write};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use raftwright_testkit::e2e::{Cluster, Pidfd, Signal, TIMEOUT, append};

/// Returns a full pipe that nothing reads.
fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = io::pipe().expect("a pipe");
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    let takes_more = |writer: &PipeWriter| {
        let mut polled = [PollFd::new(writer, PollFlags::OUT)];
        poll(&mut polled, Some(&at_once)).expect("poll works") > 0
    };
    while takes_more(&writer) {
        writer.write_all(&[b'\n'; 4096]).expect("the pipe has space");
    }
    (reader, writer)
}

/// Starts a command whose output goes to a full pipe.
fn unread(mut command: Command) -> (Child, PipeReader) {
    let (reader, writer) = full_pipe();
    command.stdin(Stdio::null()).stdout(writer.try_clone().expect("a copy")).stderr(writer);
    (command.spawn().expect("it starts"), reader)
}

/// Waits until the process exits, and returns its exit code.
#[track_caller]
fn code(child: &mut Child) -> Option<i32> {
    let pidfd = Pidfd::of(child.id()).expect("a child that is not reaped yet");
    if !pidfd.ended(TIMEOUT) {
        child.kill().expect("killed");
        panic!("the process does not end");
    }
    child.wait().expect("ended").code()
}

#[test]
fn a_server_works_and_stops_although_its_output_is_not_read() {
    let cluster = Cluster::new(1);
    let server = &cluster.servers[0];
    let (mut child, _reader) = unread(server.command());
    append(&cluster.test_dir, "x".repeat(70_000), server.port);
    append(&cluster.test_dir, "print", server.port);
    Pidfd::of(child.id()).expect("it runs").signal(Signal::TERM);
    assert_eq!(code(&mut child), Some(0));
}

/// Without a leadership transfer, the other members would have to wait for their election timeout.
#[test]
fn a_leader_hands_over_when_it_is_stopped() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    for at in (0..3).filter(|&at| at != leader) {
        cluster.servers[at].terminate();
        cluster.servers[at].set_election_timeout("60s");
        cluster.servers[at].start(&cluster.test_dir);
        cluster.servers[at].process().wait_err(" is the leader in term ");
    }
    assert_eq!(cluster.servers[leader].terminate().code(), Some(0));
    assert_ne!(cluster.leader(), leader);
}

#[test]
fn a_failed_server_ends_although_its_output_is_not_read() {
    let cluster = Cluster::new(1);
    let _taken = TcpListener::bind(("127.0.0.1", cluster.port(0))).expect("a free port");
    let (mut child, _reader) = unread(cluster.servers[0].command());
    assert_eq!(code(&mut child), Some(8));
}
