//! Tests of how commands read `--to-time`.

use std::fs;

use raftwright_testkit::e2e::{TestDir, raft, run};

#[test]
fn a_restore_prints_the_instant_or_refuses_the_time_without_the_machines_zones() {
    let test_dir = TestDir::new();
    fs::create_dir(test_dir.join("target")).expect("created");
    // With an empty TZDIR, the machine's database would be used. This one has a single useless zone.
    fs::create_dir(test_dir.join("zones")).expect("created");
    fs::write(test_dir.join("zones/Nowhere"), "TZif").expect("written");
    let restore = |tz: &str, time: &str| {
        let mut command = raft("backup restore target --data-dir new --listen :1".split(' '));
        command.args(["--to-time", time]).current_dir(test_dir.path());
        command.env("TZ", tz).env("TZDIR", test_dir.join("zones"));
        run(&test_dir, command)
    };

    let instant = ["is 2024-01-31T14:05:00.000Z (", "h ago)", "no backup found"];
    restore("America/New_York", "2024-01-31 09:05").says(instant);
    restore("CEST", "2024-01-31 23:05[Asia/Tokyo]").says(instant);
    restore("CEST", "10m ago").says(["--to-time '10m ago' is ", "(10m "]);
    restore("CEST", "2024-01-31 09:05").exits(2).says(["TZ=CEST", "Europe/Berlin"]);
    restore("America/New_York", "2024-11-03 01:30").exits(2).says(["twice", "01:30:00-04:00"]);
}
