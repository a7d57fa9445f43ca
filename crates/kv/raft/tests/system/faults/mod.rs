//! Crosses faults with everything that reports health: `raft status`, `raft why`, the console, the
//! metrics, the shipped alerts and `/readyz`.
//!
//! Each row of [`FAULTS`] gets its own cluster of three, and injects its fault twice: into a follower
//! of the idle cluster, and into the leader of the busy cluster. Each time, every surface must name
//! the victim and no other member, the other members must be ready, and all findings must clear
//! after the repair. If the fault also hits a second member, every surface must report quorum loss.
//!
//! To cover another fault, add a row. Every fourth row runs by default, and all with `RAFT_TEST_FULL`.
//! To choose rows, set `FAULT` to a part of their names.

mod lab;
mod surfaces;

use std::sync::Mutex;
use std::{env, thread};

use raftwright_testkit::e2e::corruption::Block;
use raftwright_testkit::e2e::{Load, Signal, require};
use raftwright_testkit::every;

use lab::{Lab, SECOND_VICTIM, VICTIM};

/// One fault, and how it must be reported.
struct Fault {
    name: &'static str,
    /// Each surface must report one of these kinds about the victim. There are several if the
    /// surfaces see the fault from different places.
    kinds: &'static [&'static str],
    /// Whether `/readyz` of the victim must succeed. `None` if that depends on the moment.
    is_ready: Option<bool>,
    /// Whether the fault also hits [`SECOND_VICTIM`], so that the cluster has no quorum.
    hits_majority: bool,
    /// Whether the fault loses acknowledged writes. The load then starts after it.
    loses_writes: bool,
    /// Runs once before the servers start.
    prepare: fn(&mut Lab),
    inject: fn(&mut Lab),
    repair: fn(&mut Lab),
}

/// The defaults for a fault that must not take the victim out of its load balancer.
const WARNING: Fault = Fault {
    name: "",
    kinds: &[],
    is_ready: Some(true),
    hits_majority: false,
    loses_writes: false,
    prepare: |_| {},
    inject: |_| {},
    repair: |_| {},
};

/// The defaults for a fault that keeps the victim from serving.
const OUTAGE: Fault = Fault { is_ready: Some(false), ..WARNING };

/// A command or the console gets no response, and the peers' metrics say that they have no contact.
const SILENT: &[&str] = &["no_response", "unreachable"];

/// The rows that take longest come first.
const FAULTS: &[Fault] = &[
    Fault {
        name: "slow disk",
        kinds: &["slow_disk"],
        is_ready: None,
        inject: |lab| {
            lab.trace("fdatasync:delay_enter=1100ms");
            lab.write_until_reported("slow_disk");
        },
        repair: |lab| {
            lab.stop_tracing();
            // The percentiles cover a minute, which a restart cuts short.
            lab.restart();
        },
        ..WARNING
    },
    Fault {
        name: "slow link",
        kinds: &["bad_link"],
        prepare: |lab| {
            lab.cluster.servers.iter_mut().for_each(|server| server.set_election_timeout("1s"));
            lab.route_through_proxy();
        },
        inject: |lab| lab.set_delay_ms(110),
        repair: |lab| lab.set_delay_ms(0),
        ..WARNING
    },
    Fault {
        name: "lossy link",
        kinds: &["bad_link"],
        inject: |lab| lab.drop_packets(0.2),
        repair: Lab::restore_network,
        ..WARNING
    },
    Fault {
        name: "pausing process",
        kinds: &["starved"],
        is_ready: None,
        inject: Lab::pause_repeatedly,
        repair: Lab::stop_pausing,
        ..WARNING
    },
    Fault {
        name: "hanging reads",
        kinds: &["read_hangs"],
        prepare: |lab| lab.cluster.servers[VICTIM].add_arguments(&["--cache", "64KiB"]),
        inject: |lab| {
            lab.stall_state_machine();
            lab.ask_others("put key value");
        },
        repair: |lab| {
            lab.stop_tracing();
            lab.restart();
        },
        ..OUTAGE
    },
    Fault {
        name: "slow state machine",
        kinds: &["slow_state_machine"],
        is_ready: None,
        prepare: |lab| lab.cluster.servers[VICTIM].add_arguments(&["--cache", "64KiB"]),
        inject: Lab::stall_state_machine,
        repair: |lab| {
            lab.stop_tracing();
            lab.restart();
        },
        ..WARNING
    },
    Fault { name: "no fault", ..WARNING },
    Fault {
        name: "crash of a majority",
        kinds: &["no_response"],
        hits_majority: true,
        inject: |lab| lab.stop(&[SECOND_VICTIM, VICTIM]),
        repair: |lab| lab.start_again(&[SECOND_VICTIM, VICTIM]),
        ..OUTAGE
    },
    Fault {
        name: "lost disks of a majority",
        kinds: &["wrong_server"],
        hits_majority: true,
        inject: |lab| lab.restart_majority("mv data old"),
        repair: |lab| lab.restart_majority("rm -r data && mv old data"),
        ..OUTAGE
    },
    Fault {
        name: "renamed directories of a majority",
        kinds: &["files_lost"],
        hits_majority: true,
        inject: |lab| lab.shell_on_majority("mv data old"),
        repair: |lab| lab.restart_majority("mv old data"),
        ..OUTAGE
    },
    Fault {
        name: "diverged log",
        kinds: &["diverged"],
        loses_writes: true,
        inject: Lab::lose_write_that_victim_has,
        repair: |lab| {
            lab.kill();
            lab.shell("rm -r $DIR");
            lab.restart();
            lab.replace_member();
        },
        ..OUTAGE
    },
    Fault {
        name: "state hash mismatch",
        kinds: &["diverged"],
        inject: Lab::corrupt_memory,
        repair: |lab| lab.ask_others(&format!("member resync {}", lab.victim().address())),
        ..OUTAGE
    },
    Fault {
        name: "read-only backup volume",
        // A leader reports the first kind, until it has transferred leadership.
        kinds: &["backup", "backup_takeover"],
        prepare: Lab::add_backup,
        inject: |lab| {
            lab.wait_for_backup();
            lab.shell("mount --bind -o ro backup $DIR/../backup");
        },
        repair: |lab| lab.shell("umount --lazy $DIR/../backup"),
        ..WARNING
    },
    Fault {
        name: "unshared backup directory",
        kinds: &["backup_takeover"],
        prepare: Lab::add_backup,
        inject: |lab| {
            lab.wait_for_backup();
            lab.kill();
            lab.shell("umount --lazy $DIR/../backup");
            lab.restart();
        },
        repair: |lab| {
            lab.kill();
            lab.shell("mount --bind backup $DIR/../backup");
            lab.restart();
        },
        ..WARNING
    },
    Fault {
        name: "missing backup settings",
        kinds: &["backup_takeover"],
        prepare: Lab::add_backup,
        inject: |lab| {
            lab.wait_for_backup();
            lab.restart_without("RAFT_BACKUP");
        },
        repair: Lab::restart,
        ..WARNING
    },
    Fault {
        name: "missing backup key",
        kinds: &["backup_takeover"],
        prepare: Lab::add_backup,
        inject: |lab| {
            lab.wait_for_backup();
            lab.restart_without("RAFT_BACKUP_KEY");
        },
        repair: Lab::restart,
        ..WARNING
    },
    Fault {
        name: "other backup retention",
        kinds: &["backup_settings"],
        prepare: Lab::add_backup,
        inject: |lab| {
            lab.wait_for_backup();
            lab.restart_without("RAFT_BACKUP_RETENTION");
        },
        repair: Lab::restart,
        ..WARNING
    },
    Fault {
        name: "stray backup object",
        kinds: &["backup_warning"],
        prepare: Lab::add_backup,
        inject: |lab| {
            // Only the leader lists the backup.
            lab.move_leader(VICTIM);
            lab.wait_for_backup();
            lab.shell("for d in backup/*/checkpoints; do echo hello >$d/notes.txt; done");
        },
        repair: |lab| lab.shell("rm backup/*/checkpoints/notes.txt"),
        ..WARNING
    },
    Fault {
        name: "corrupt backup objects",
        // The kind depends on whether a checkpoint is intact at that moment.
        kinds: &["backup_repair", "backup_warning", "backup"],
        prepare: Lab::add_backup,
        inject: |lab| {
            lab.move_leader(VICTIM);
            lab.wait_for_backup();
            // The leader replaces a corrupt object at once, so the fault has to recur.
            lab.shell(
                "touch rotting; timeout 300 sh -c 'while [ -e rotting ]; do \
                 truncate -c -s 20 backup/*/chunks/*; sleep 0.2; done' >/dev/null 2>&1 &",
            );
        },
        repair: |lab| lab.shell("rm rotting"),
        ..WARNING
    },
    Fault {
        name: "corrupt store file",
        kinds: &["corrupt_file", "corrupt"],
        is_ready: None,
        // The partition keeps the member from repairing itself before anyone has looked.
        inject: |lab| {
            lab.put_marker();
            lab.ask_victim("backup snapshot");
            // The scrub reads a small store every 10 s.
            lab.restart_isolated(|_| {});
            lab.write_until_reported("no_leader");
            lab.corrupt_store_files();
        },
        repair: Lab::restore_network,
        ..WARNING
    },
    Fault {
        name: "truncated store files",
        kinds: &["corrupt_file", "corrupt"],
        is_ready: None,
        inject: |lab| {
            lab.put_marker();
            lab.ask_victim("backup snapshot");
            lab.restart_isolated(|_| {});
            lab.write_until_reported("no_leader");
            // Choose the value-log files, because the member could rebuild its index alone.
            lab.shell("truncate -s 10 $(grep -l xxxxxxxxxxxxxxxx $DIR/member/snap/*.data)");
        },
        repair: Lab::restore_network,
        ..WARNING
    },
    Fault {
        name: "deleted store files",
        // The member still has the files open, so the repair is over before anyone can look.
        inject: |lab| {
            lab.put_marker();
            lab.ask_victim("backup snapshot");
            lab.shell("rm $DIR/member/snap/*.data");
            lab.victim().process().wait_err("repaired the corrupt files");
            surfaces::wait_until_healthy(lab);
        },
        repair: Lab::restart,
        ..WARNING
    },
    Fault {
        name: "truncated log",
        kinds: &["files_lost"],
        inject: |lab| lab.shell("truncate -s 0 $DIR/member/wal/*.seg"),
        repair: Lab::restart,
        ..OUTAGE
    },
    Fault {
        name: "overwritten log",
        kinds: &["files_lost"],
        inject: |lab| lab.shell("shred -n 1 $DIR/member/wal/*.seg"),
        repair: Lab::restart,
        ..OUTAGE
    },
    Fault {
        name: "corrupt block in a running log",
        kinds: &["corrupt_file"],
        inject: |lab| {
            let marker = lab.put_marker();
            lab.put_marker();
            Block::with(&marker, lab.victim().dir()).flip();
        },
        repair: Lab::restart,
        ..WARNING
    },
    Fault {
        name: "corrupt log",
        kinds: &["corrupt"],
        inject: |lab| {
            let marker = lab.put_marker();
            lab.put_marker();
            lab.restart_isolated(|dir| Block::with(&marker, dir).flip());
        },
        repair: Lab::restore_network,
        ..OUTAGE
    },
    Fault {
        name: "corrupt last write",
        kinds: &["lost_entries"],
        inject: |lab| {
            let marker = lab.put_marker();
            lab.restart_isolated(|dir| Block::with(&marker, dir).as_last_write().flip());
        },
        repair: Lab::restore_network,
        ..OUTAGE
    },
    Fault {
        name: "partition",
        kinds: &["unreachable", "no_leader"],
        inject: |lab| lab.drop_packets(1.0),
        repair: Lab::restore_network,
        ..OUTAGE
    },
    Fault {
        name: "hanging disk",
        kinds: &["disk_hangs"],
        inject: |lab| {
            lab.trace("fdatasync:delay_enter=600s");
            lab.write_until_reported("disk_hangs");
        },
        repair: |lab| {
            lab.stop_tracing();
            lab.restart();
        },
        ..OUTAGE
    },
    Fault {
        name: "frozen process",
        kinds: SILENT,
        inject: |lab| lab.signal(Signal::STOP),
        repair: |lab| lab.signal(Signal::CONT),
        ..OUTAGE
    },
    Fault { name: "crash", kinds: SILENT, inject: Lab::kill, repair: Lab::restart, ..OUTAGE },
    Fault {
        name: "failed fsync",
        kinds: SILENT,
        inject: |lab| {
            lab.trace("fdatasync:error=EIO");
            lab.ask_others("put key value");
        },
        repair: |lab| {
            lab.stop_tracing();
            lab.restart();
        },
        ..OUTAGE
    },
    Fault {
        name: "lost disk",
        kinds: &["wrong_server", "unreachable"],
        inject: |lab| {
            lab.kill();
            lab.shell("rm -r $DIR");
            lab.restart();
        },
        repair: Lab::replace_member,
        ..OUTAGE
    },
    Fault {
        name: "deleted directory",
        kinds: &["files_lost"],
        inject: |lab| lab.shell("rm -rf $DIR || rm -r $DIR"),
        repair: |lab| {
            lab.restart();
            lab.replace_member();
        },
        ..OUTAGE
    },
    Fault {
        name: "directory mounted over",
        kinds: &["files_lost"],
        inject: |lab| lab.shell("mount -t tmpfs none $DIR"),
        repair: |lab| {
            lab.shell("umount $DIR");
            lab.restart();
        },
        ..OUTAGE
    },
    Fault {
        name: "replaced log",
        kinds: &["files_lost"],
        inject: |lab| lab.shell("cd $DIR/member && mv wal old && mkdir wal && cp old/*.seg wal"),
        repair: |lab| {
            lab.kill();
            lab.shell("cd $DIR/member && rm -r wal && mv old wal");
            lab.restart();
        },
        ..OUTAGE
    },
    Fault {
        name: "filling disk",
        kinds: &["disk_filling"],
        inject: |lab| {
            lab.shell("mount -o remount,size=800m $DIR/.. && fallocate -l 400m $DIR/../other");
        },
        repair: |lab| lab.shell("rm $DIR/../other && mount -o remount,size=4g $DIR/.."),
        ..WARNING
    },
    Fault {
        name: "exhausted inodes",
        kinds: &["cannot_create_files"],
        inject: |lab| {
            lab.put_marker();
            lab.shell(
                "mount -o remount,nr_inodes=$(df --output=iused $DIR | tail -n 1 | xargs) $DIR/..",
            );
            lab.shell(&format!("! $RAFT backup snapshot --endpoints {}", lab.victim().address()));
        },
        repair: |lab| {
            lab.shell("mount -o remount,nr_inodes=100000 $DIR/..");
            lab.ask_victim("backup snapshot");
        },
        ..WARNING
    },
    Fault {
        name: "nearly full disk",
        kinds: &["disk_nearly_full"],
        inject: |lab| lab.shell("mount -o remount,size=250m $DIR/.."),
        repair: |lab| lab.shell("mount -o remount,size=4g $DIR/.."),
        ..WARNING
    },
    Fault {
        name: "wrong clock",
        kinds: &["wrong_clock"],
        prepare: Lab::preload_clock,
        inject: |lab| lab.shell("touch clock-is-wrong"),
        repair: |lab| lab.shell("rm clock-is-wrong"),
        ..WARNING
    },
    Fault {
        name: "exhausted memory",
        kinds: &["low_memory"],
        inject: |lab| {
            let used = "$(awk '/VmData/ { print $2 }' /proc/$PID/status)";
            lab.shell(&format!("prlimit --pid $PID --data=$(({used} * 1100)):"));
        },
        repair: |lab| lab.shell("prlimit --pid $PID --data=unlimited:"),
        ..WARNING
    },
    Fault {
        name: "exhausted descriptors",
        kinds: &["low_descriptors"],
        inject: Lab::use_up_descriptors,
        repair: Lab::release_descriptors,
        ..WARNING
    },
    Fault {
        name: "expiring certificate",
        kinds: &["certificate"],
        prepare: Lab::add_certificate,
        inject: |lab| lab.issue_certificate(3),
        repair: |lab| lab.issue_certificate(90),
        ..WARNING
    },
];

/// Number of rows that run at the same time. A row spends most of its time waiting for timeouts.
const CONCURRENT_ROWS: usize = 8;

#[test]
fn every_surface_names_the_faulty_member() {
    require(&["iptables", "openssl", "prlimit", "promtool", "python3", "strace"]);
    let filter = env::var("FAULT").unwrap_or_default();
    assert!(
        FAULTS.iter().any(|fault| fault.name.contains(&filter)),
        "FAULT={filter} matches no fault; unset it, or use part of a name in FAULTS"
    );
    let rows = FAULTS.iter().filter(|fault| fault.name.contains(&filter));
    let rows = Mutex::new(every(if filter.is_empty() { 4 } else { 1 }, rows));
    let failed = Mutex::new(Vec::new());
    let next = || rows.lock().expect("no panic").next();
    let work = || {
        while let Some(fault) = next() {
            // Each row needs a new thread, because it moves its thread into new namespaces.
            let row = thread::Builder::new().name(fault.name.into()).spawn(|| check(fault));
            if row.expect("a thread").join().is_err() {
                failed.lock().expect("no panic").push(fault.name);
            }
        }
    };
    thread::scope(|scope| (0..CONCURRENT_ROWS).for_each(|_| drop(scope.spawn(work))));
    assert_eq!(failed.into_inner().expect("no panic"), [""; 0]);
}

fn check(fault: &Fault) {
    let mut lab = Lab::start(fault.prepare);
    surfaces::wait_until_healthy(&lab);
    for is_busy in [false, true] {
        lab.move_leader(if is_busy { VICTIM } else { 0 });
        if fault.kinds.is_empty() {
            // The other members hear of the new leader a moment later.
            surfaces::wait_until_healthy(&lab);
        }
        let start_load = |lab: &Lab| is_busy.then(|| Load::start(&lab.cluster.running(), 1));
        let load = if fault.loses_writes { None } else { start_load(&lab) };
        (fault.inject)(&mut lab);
        let load = load.or_else(|| start_load(&lab));
        if fault.kinds.is_empty() {
            surfaces::assert_stays_healthy(&lab);
        } else if fault.hits_majority {
            surfaces::wait_until_quorum_loss_is_reported(&lab, fault.kinds);
        } else {
            surfaces::wait_until_reported(&lab, fault.kinds, fault.is_ready);
        }
        (fault.repair)(&mut lab);
        surfaces::wait_until_healthy(&lab);
        if let Some(load) = load {
            load.wait_for_more(1);
            load.finish();
        }
    }
    eprintln!("{}: passed", fault.name);
}
