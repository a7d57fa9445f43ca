//! Tests of one-way connectivity: a member can connect to the others, but nothing listens at its
//! advertised address.

use raftwright_testkit::e2e::{Cluster, free_ports, raft, run};

#[test]
fn a_member_that_cannot_be_dialled_forms_a_cluster_and_comes_back() {
    let mut cluster = Cluster::new(2);
    let [port] = free_ports();
    let hidden = format!(":{port}");
    cluster.servers[1].add_arguments(&["--bind", &hidden]);
    let both = format!("{},{hidden}", cluster.servers[0].address());
    let unreached = format!("cannot reach {}: connection refused", cluster.servers[1].address());
    for key in ["formed", "returned"] {
        cluster.start_all();
        let put = ["put", key, "x", "--timeout", "30s", "--endpoints", &both];
        run(&cluster.test_dir, raft(put)).exits(0);
        for endpoint in both.split(',') {
            let get = ["get", key, "--timeout", "30s", "--endpoints", endpoint];
            run(&cluster.test_dir, raft(get)).exits(0);
        }
        cluster.servers[1].kill();
        cluster.servers[0].process().wait_err(&unreached);
    }
}
