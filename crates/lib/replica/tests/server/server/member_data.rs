//! Tests how the data that members publish, such as their names, is recorded in the replicated
//! state.

use raftwright_core::{Index, LogId, Membership, NodeId};
use raftwright_log::MemberIdentity;
use raftwright_protocol::member_data::MEMBER_NAME;
use raftwright_protocol::{MemberChange, MemberName};
use raftwright_replica::Hosted;
use raftwright_replica::replica::Machine;
use raftwright_replica::server::Settings;

use super::init::change;
use super::net::{Net, T, member, settings};
use super::{LIST, identity};
use crate::Echo;

/// Starts three members, which publish the values `a`, `b` and `c` under `key`.
fn cluster(key: &str) -> Net {
    let mut net = Net::default();
    for ((id, address), value) in (1..).zip(LIST).zip(["a", "b", "c"]) {
        let member_data = [(key.into(), value.into())].into();
        let settings = Settings { member_data, ..settings(address, &LIST) };
        let me = MemberIdentity {
            incarnation: id.into(),
            id: NodeId(id),
            address: address.into(),
            ..identity(&LIST)
        };
        net.servers.insert(address.into(), member(&settings, me, net.now));
    }
    net.run(8 * T);
    net
}

fn machine<'a>(net: &'a Net, address: &str) -> &'a Machine {
    net.servers[address].member().expect("a member").replica().idle_machine().expect("no job")
}

fn recorded(machine: &Machine) -> String {
    machine.member_data().values().flat_map(|data| data.values().cloned()).collect()
}

#[test]
fn names_are_recorded_once_and_end_with_their_member() {
    let mut net = cluster(MEMBER_NAME);
    for address in LIST {
        assert_eq!(recorded(machine(&net, address)), "abc");
        assert_eq!(machine(&net, address).applied(), Index(2));
    }
    net.kill(":3");
    net.run(8 * T);
    assert_eq!(recorded(machine(&net, ":1")), "abc");
    change(&mut net, ":1", MemberChange::Remove(MemberName::Id(NodeId(3))));
    assert_eq!(recorded(machine(&net, ":1")), "ab");
}

#[test]
fn nothing_is_recorded_without_names() {
    assert_eq!(machine(&cluster("http"), ":1").applied(), Index(1));
}

#[test]
fn a_new_cluster_does_not_inherit_the_names_of_the_old_one() {
    let net = cluster(MEMBER_NAME);
    let old = machine(&net, ":1");
    let (at, members) = (LogId::new(2, 1), old.final_membership().1.clone());
    let first = old.freeze_for_new_cluster(at, members, Default::default()).expect("a copy");
    let mut new = Machine::new(Box::new(Hosted::new(|| Echo)), Index(0), Membership::default());
    new.restore(at, &first.own(), &mut &[][..], Vec::new()).expect("restored");
    assert_eq!(recorded(&new), "");
}
