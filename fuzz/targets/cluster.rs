//! Sends one client's request to a follower of a cluster that runs in this thread. Calls of etcd's API
//! arrive at a member as the same requests.
//!
//! No request may close a connection between members or cause an election, and the work of all members
//! together must be linear in its size. Allocations serve as a repeatable measure of that work.
//!
//! The first byte of an input selects the user, and the rest describes the request.

use bytes::Bytes;
use raftwright_core::{NodeId, RequestId, Term};
use raftwright_log::{InitialMember, MemberIdentity};
use raftwright_protocol::users::AdminCommand;
use raftwright_protocol::wire::{COMMAND_BYTES_MAX, Frame, Kind, RawFrame};
use raftwright_protocol::{Answer, MemberChange, MemberName, Request, UserId};
use raftwright_replica::Hosted;
use raftwright_replica::replica::{LOCAL, Limits, Origin};
use raftwright_replica::server::ConnectionId;
use raftwright_store::{Command, Keys, NESTING_MAX, Range, Store, Txn, TxnOp, message};
use raftwright_testkit::memory::{Cap, within};

use crate::net::{Net, T, member_with, settings};
use crate::{Part, Verdict, first_byte, text};

pub const PARTS: &[Part] = &[frame, transaction, long_field];

const ADDRESSES: [&str; 3] = [":1", ":2", ":3"];

/// The memory of all three members, whose smallest keys take far more memory than their encoding.
const CAP: Cap = Cap { base: 1 << 20, each: 100 };

/// Sends any request that a frame can hold. The input is the length of the body in one byte, the body
/// and the trailer.
fn frame(input: &[u8]) -> Verdict {
    let ([user, length], rest) = input.split_first_chunk().ok_or("too short")?;
    let mut trailer = Bytes::copy_from_slice(rest);
    let body = trailer.split_to(rest.len().min(usize::from(*length)));
    match (RawFrame { kind: Kind::Request, body, trailer }).decode().map_err(text)? {
        // An administrator may ask for these, although they move leadership or remove a member.
        Frame::Request { request: Request::Transfer { .. } | Request::Change { .. }, .. } => {
            Err("it may disturb the cluster on purpose".into())
        }
        Frame::Request { request, .. } => send(*user, input.len(), |_| request),
        _ => Err("not a request".into()),
    }
}

/// Sends a large transaction. Each three bytes of the input add a level of nesting, and give the kind of
/// its operations, their number and the length of their keys.
fn transaction(input: &[u8]) -> Verdict {
    let (user, levels) = first_byte(input);
    let mut txn = Txn::default();
    for (level, [kind, count, length]) in
        levels.as_chunks().0.iter().take(NESTING_MAX + 1).enumerate()
    {
        let mut ops = vec![TxnOp::Txn(Box::new(txn))];
        for number in 0..usize::from(*count).pow(2) / 8 {
            let width = usize::from(*length);
            let key = Bytes::from(format!("{:width$}{number}", level % usize::from(kind / 8 + 1)));
            ops.push(match kind % 4 {
                0 | 1 => TxnOp::Put(key, Bytes::new()),
                2 => TxnOp::Delete(Keys::prefix(key)),
                _ => TxnOp::Get(Range::of(Keys::One(key))),
            });
        }
        txn = match kind & 4 {
            0 => Txn { success: ops, ..Txn::default() },
            _ => Txn { failure: ops, ..Txn::default() },
        };
    }
    let command = Command::Txn(txn).encode();
    send(user, command.len(), |session| write(session, command))
}

/// Sends a request with one long field. The input is the kind of request, and two bytes that put the
/// length near a power of two, where the limits are.
fn long_field(input: &[u8]) -> Verdict {
    let [user, kind, exponent, offset] = *input.first_chunk().ok_or("too short")?;
    let limit = if exponent < 240 { 1 << (exponent % 24) } else { COMMAND_BYTES_MAX };
    let length = limit.saturating_add_signed(offset.cast_signed().into());
    let long = "x".repeat(length);
    let change = |change| Request::Change { request: RequestId(1), change };
    send(user, length, |session| {
        let administer = |command| Request::Administer {
            session,
            sequence: 1,
            lowest_unacknowledged: 1,
            command,
        };
        match kind % 12 {
            0 => write(session, message(long.as_bytes())),
            1 => write(session, Command::from(Txn::put("key", long)).encode()),
            2 => write(session, Command::from(Txn::put(long, "value")).encode()),
            3 => Request::without_session(long.into()),
            4 => administer(AdminCommand::AddRole { name: long }),
            5 => administer(AdminCommand::RemoveUser { name: long }),
            6 => administer(AdminCommand::Note(long)),
            7 => change(MemberChange::AddLearner(long)),
            8 => change(MemberChange::Remove(MemberName::Address(long))),
            9 => Request::Transfer { to: Some(long) },
            10 => Request::Resync { member: long },
            _ => Request::Fetch { checkpoint: Default::default(), request: long.into() },
        }
    })
}

const fn write(session: u64, command: Bytes) -> Request {
    Request::write(session, 1, 1, command)
}

/// Starts a cluster, opens a session, and sends a request of `size` bytes. If `user` is odd, the client
/// is a user without a role.
fn send(user: u8, size: usize, request: impl FnOnce(u64) -> Request) -> Verdict {
    let mut net = start();
    let leader = net.leader(ADDRESSES[0]).expect("a leader");
    let follower = ADDRESSES[leader.0 as usize % ADDRESSES.len()];
    let before = links_and_terms(&net);
    let ask = |net: &mut Net, user, request| {
        let origin = Origin { connection: LOCAL, client: 1, user, ..Origin::default() };
        net.servers.get_mut(follower).expect("a follower").handle_request(origin, request);
        net.run(100);
        net.answers.pop()
    };

    let register = Request::Register { one_shot: false };
    let Some(Answer::Registered { session }) = ask(&mut net, UserId::ROOT, register) else {
        panic!("the cluster opens no session");
    };
    let user = if user.is_multiple_of(2) { UserId::ROOT } else { UserId::of_number(7) };
    let request = request(session);
    let answer = within(CAP, size, || ask(&mut net, user, request));
    net.run(2 * T);
    assert_eq!(links_and_terms(&net), before, "the request has disturbed the cluster");
    match answer {
        Some(Answer::Rejected(rejection)) => Err(rejection.reason.to_string()),
        _ => Ok(()),
    }
}

fn start() -> Net {
    let initial_member = |(id, address): (u64, &str)| InitialMember {
        incarnation: id.into(),
        address: address.into(),
    };
    let initial_members: Vec<_> = (1..).zip(ADDRESSES).map(initial_member).collect();
    let mut net = Net::default();
    for InitialMember { incarnation, address } in initial_members.clone() {
        let id = NodeId(incarnation as u64);
        let settings = settings(&address, &ADDRESSES);
        let (initial_members, lineage) = (initial_members.clone(), Default::default());
        let me = MemberIdentity { incarnation, cluster: 1, id, address, initial_members, lineage };
        let machine = (Box::new(Hosted::new(Store::default)) as _, Limits::default());
        net.servers.insert(me.address.clone(), member_with(&settings, me, machine, net.now));
    }
    net.run(3 * T);
    net
}

/// Returns the connections of each member, and its term. A connection that is opened again has a new ID.
fn links_and_terms(net: &Net) -> [(Vec<ConnectionId>, Term); 3] {
    ADDRESSES.map(|one| {
        let links = ADDRESSES.iter().flat_map(|other| net.connections(one, other)).collect();
        (links, net.servers[one].member().expect("a member").replica().raft().term())
    })
}
