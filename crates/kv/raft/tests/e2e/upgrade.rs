//! Tests of a rolling upgrade to the next version.

use std::io::{self, Read};

use raftwright::{Address, Bytes, Consistency, Entry, Node, Raw, Snapshot, StateMachine, block_on};
use raftwright_store::{COMMANDS_VERSION, ReadMode, Store};

use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{Cluster, Server, TestDir, append, free_ports, raft, rejected, run};

/// A simulated next version, which is the built-in store with a higher commands version.
#[derive(Default)]
struct NextStore(Store);

impl StateMachine for NextStore {
    const NAME: &str = Store::NAME;
    const VERSION: u32 = COMMANDS_VERSION + 1;
    const COMPARES_RESPONSES: bool = Store::COMPARES_RESPONSES;
    type Codec = Raw;
    type Command = Bytes;
    type Response = Bytes;

    fn apply(&mut self, entry: Entry) -> io::Result<Bytes> {
        self.0.apply(entry)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        self.0.snapshot()
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.0.restore(from)
    }
}

fn start_next_version(server: &Server) -> Node<NextStore> {
    let address: Address = server.address().parse().expect("an address");
    raftwright::node(server.dir()).listen(address).start_with(NextStore::default).expect("a node")
}

#[test]
fn a_member_can_go_back_until_the_upgrade_is_finished() {
    let mut cluster = Cluster::start(3);
    let (list, port) = (cluster.list.clone(), cluster.port(0));
    let ask = |test_dir: &TestDir, line: &str| {
        run(test_dir, raft(line.split(' ').chain(["--endpoints", &list])))
    };
    ask(&cluster.test_dir, "put beer cold").exits(0);

    cluster.servers[0].terminate();
    let next = start_next_version(&cluster.servers[0]);
    append(&cluster.test_dir, "with two versions", port);
    // The upgrade must not finish. A leader on the old version sees nothing to finish until it has
    // connected to the upgraded member, so the result is not checked.
    ask(&cluster.test_dir, "member finish-upgrade");
    assert_eq!(block_on(next.commands_version()).expect("a version"), COMMANDS_VERSION);
    block_on(next.shutdown()).expect("a clean stop");
    cluster.start_all();
    append(&cluster.test_dir, "after going back", port);

    let mut nodes = Vec::new();
    for server in &mut cluster.servers {
        server.terminate();
        nodes.push(start_next_version(server));
        append(&cluster.test_dir, "during the upgrade", server.port);
    }
    let finish = || ask(&cluster.test_dir, "member finish-upgrade").code == Some(0);
    wait_until("the leader is connected to all members", finish);
    let is_upgraded = || block_on(nodes[0].commands_version()).ok() == Some(COMMANDS_VERSION + 1);
    wait_until("the member has applied the upgrade", is_upgraded);
    let get = |next: &NextStore| next.0.read_view(0).get(b"beer", ReadMode::Blocking);
    let beer = nodes[0].read(Consistency::Linearizable, get).wait().expect("a read");
    assert_eq!(beer.expect("readable").expect("a key").value(), b"cold");

    block_on(nodes[0].shutdown()).expect("a clean stop");
    rejected(&cluster.test_dir, &mut cluster.servers[0]).exits(11).says(["format version"]);
}

/// Another release may record member data that this one does not know.
#[test]
fn a_directory_with_unknown_member_data_opens() {
    let (test_dir, [port]) = (TestDir::new(), free_ports());
    let mut server = Server::new(&test_dir, &format!(":{port}"), port);
    server.start(&test_dir);
    append(&test_dir, "before", port);
    server.terminate();

    let builder = raftwright::node(server.dir()).listen(Address::local(port));
    let builder = builder.member_data("unknown", "9");
    let node = builder.start_with(Store::default).expect("a node");
    run(&test_dir, raft(["put", "beer", "cold", "--endpoints", &server.address()])).exits(0);
    block_on(node.shutdown()).expect("a clean stop");

    server.start(&test_dir);
    append(&test_dir, "after", port);
    let get = raft(["get", "beer", "--endpoints", &server.address()]);
    assert_eq!(run(&test_dir, get).exits(0).out, "cold\n");
}
