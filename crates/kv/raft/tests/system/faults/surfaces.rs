//! Reads the findings from every surface that reports health, and compares them with a fault.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use raftwright_protocol::report::host::{WINDOW_MS, slow_ms};
use raftwright_testkit::e2e::health::depends_on_load;
use raftwright_testkit::e2e::{TIMEOUT, raft, run, shell};
use serde_json::{Value, json};

use super::lab::{ELECTION_TIMEOUT_MS, Lab, SECOND_VICTIM, VICTIM};

/// The member and the kind of each finding. The member is empty if the finding is about the cluster.
type Findings = BTreeSet<(String, String)>;

/// Says what a surface showed instead of what was expected.
type Verdict = Result<(), String>;

/// Waits for a moment at which every surface names the victim with one of `kinds`, and no other
/// member.
pub(super) fn wait_until_reported(lab: &Lab, kinds: &[&str], is_ready: Option<bool>) {
    let victim = lab.victim().address();
    let names_victim = |findings: &Findings, more: &[&str]| {
        let is_expected = |kind: &str| kinds.contains(&kind) || more.contains(&kind);
        findings.iter().all(|(member, _)| *member == victim)
            && findings.iter().any(|(_, kind)| is_expected(kind))
    };
    wait(lab, || {
        let series = scrape(lab);
        check("the metrics", of_series(&series), |it| names_victim(it, &[]))?;
        for at in 0..VICTIM {
            check_readiness(lab, at, true)?;
        }
        if let Some(is_ready) = is_ready {
            check_readiness(lab, VICTIM, is_ready)?;
        }
        for verb in ["status", "why"] {
            check(verb, of_command(lab, verb)?, |it| names_victim(it, &[]))?;
        }
        // The console runs on a member, so a fault of the network also hides the victim from it.
        let hidden: &[&str] = if is_ready == Some(true) { &[] } else { &["no_response"] };
        check_console(lab, |it| names_victim(it, hidden))?;
        assert_alert_fires(lab, &series, "", &victim);
        Ok(())
    });
}

/// Waits for a moment at which no member is ready, and every surface reports that there is no leader.
/// The surfaces that query all members must also name both victims with one of `kinds`.
pub(super) fn wait_until_quorum_loss_is_reported(lab: &Lab, kinds: &[&str]) {
    let address = |at: usize| lab.cluster.servers[at].address();
    let has = |findings: &Findings, member: &str, kind: &str| {
        findings.contains(&(member.to_owned(), kind.to_owned()))
    };
    let is_explained = |findings: &Findings| {
        let is_named = |at| kinds.iter().any(|kind| has(findings, &address(at), kind));
        has(findings, "", "no_leader")
            && is_named(VICTIM)
            && is_named(SECOND_VICTIM)
            && findings.iter().all(|(member, _)| *member != address(0))
    };
    wait(lab, || {
        let series = scrape(lab);
        check("the metrics", of_series(&series), |it| has(it, &address(0), "no_leader"))?;
        (0..3).try_for_each(|at| check_readiness(lab, at, false))?;
        for verb in ["status", "why"] {
            check(verb, of_command(lab, verb)?, is_explained)?;
        }
        check_console(lab, is_explained)?;
        assert_alert_fires(lab, &series, r#",severity="critical",kind="no_leader""#, &address(0));
        Ok(())
    });
}

/// Waits for a moment at which no surface has a finding, and all members are ready.
pub(super) fn wait_until_healthy(lab: &Lab) {
    wait(lab, || {
        check("the metrics", of_series(&scrape(lab)), Findings::is_empty)?;
        (0..3).try_for_each(|at| check_readiness(lab, at, true))?;
        for verb in ["status", "why"] {
            check(verb, of_command(lab, verb)?, Findings::is_empty)?;
        }
        check_console(lab, Findings::is_empty)
    });
}

/// Checks that no member raises an alarm for longer than any measurement needs. A warning about
/// slowness is accepted only if this test has measured such a stall itself.
pub(super) fn assert_stays_healthy(lab: &Lab) {
    let end = Instant::now() + Duration::from_millis(WINDOW_MS + 2000);
    let path = lab.cluster.test_dir.join("stalls");
    let witness = thread::spawn(move || measure_stalls(&path, end));
    let mut seen = BTreeSet::new();
    while Instant::now() < end {
        seen.extend(scrape(lab));
        pause(lab);
    }
    let (delay, fsync) = witness.join().expect("no panic");
    let slow = Duration::from_millis(slow_ms(ELECTION_TIMEOUT_MS));
    let is_explained = |kind: &str| match kind {
        "low_memory" => false,
        "slow_disk" => fsync > Duration::from_millis(ELECTION_TIMEOUT_MS / 10),
        "behind" | "not_applied" => delay.max(fsync) >= slow,
        _ => depends_on_load(kind) && delay >= slow,
    };
    assert!(
        seen.iter().all(|series| series.contains(r#"severity="warning""#))
            && of_series(&seen).iter().all(|(_, kind)| is_explained(kind)),
        "{seen:?}, with scheduling delays of up to {delay:?} and fsyncs of up to {fsync:?}"
    );
    wait_until_healthy(lab);
}

/// Returns the longest scheduling delay and the longest fsync that this thread sees until `end`.
fn measure_stalls(path: &Path, end: Instant) -> (Duration, Duration) {
    const STEP: Duration = Duration::from_millis(50);
    let mut file = fs::File::create(path).expect("created");
    let (mut delay, mut fsync) = (Duration::ZERO, Duration::ZERO);
    while Instant::now() < end {
        let asleep = Instant::now();
        thread::sleep(STEP);
        delay = delay.max(asleep.elapsed().saturating_sub(STEP));
        let writing = Instant::now();
        file.write_all(b".").expect("written");
        file.sync_data().expect("synced");
        fsync = fsync.max(writing.elapsed());
    }
    (delay, fsync)
}

/// Returns `true` if the metrics contain a finding of this kind about the victim.
pub(super) fn victim_reports(lab: &Lab, kind: &str) -> bool {
    of_series(&scrape(lab)).contains(&(lab.victim().address(), kind.into()))
}

#[track_caller]
fn wait(lab: &Lab, observe: impl Fn() -> Verdict) {
    let deadline = Instant::now() + TIMEOUT;
    while let Err(seen) = observe() {
        assert!(Instant::now() < deadline, "{seen}");
        pause(lab);
    }
}

/// Waits between two observations, and fails if a healthy member exits.
fn pause(lab: &Lab) {
    let ended = lab.cluster.servers[0].process().ends_within(Duration::from_millis(500));
    assert!(ended.is_none(), "{}", lab.cluster.servers[0].process().seen().story());
}

fn check(surface: &str, findings: Findings, is_expected: impl Fn(&Findings) -> bool) -> Verdict {
    if is_expected(&findings) { Ok(()) } else { Err(format!("{surface}: {findings:?}")) }
}

fn check_readiness(lab: &Lab, at: usize, is_ready: bool) -> Verdict {
    let response = get(lab.health[at], "/readyz").unwrap_or_default();
    if response.starts_with("HTTP/1.1 200") == is_ready {
        return Ok(());
    }
    Err(format!("/readyz of member {at}: {response}"))
}

/// Runs `raft status` or `raft why`, and checks that its exit code matches its findings.
fn of_command(lab: &Lab, verb: &str) -> Result<Findings, String> {
    let command = raft([verb, "-o", "json", "--endpoints", &lab.cluster.list]);
    let ended = run(&lab.cluster.test_dir, command);
    let document: Value = serde_json::from_str(&ended.out).map_err(|_| format!("{ended:?}"))?;
    let findings = of_json(&document);
    assert_eq!(ended.code, Some(if findings.is_empty() { 0 } else { 3 }), "{ended:?}");
    Ok(findings)
}

fn of_json(document: &Value) -> Findings {
    let findings = document["findings"].as_array().expect("a list of findings");
    let read = |finding: &Value| {
        let member = finding["member"].as_str().unwrap_or_default();
        Some((member.to_owned(), finding["kind"].as_str()?.to_owned()))
    };
    // `raft why` also prints statements that are not findings. They have no kind.
    findings.iter().filter_map(read).collect()
}

/// Follows the console's events for a few seconds, until they contain the expected findings.
fn check_console(lab: &Lab, is_expected: impl Fn(&Findings) -> bool) -> Verdict {
    let end = Instant::now() + Duration::from_secs(4);
    let mut verdict = Err("the console sent nothing".to_owned());
    let Some(stream) = request(lab.console, "/v1/events") else { return verdict };
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        if let Some(Ok(document)) = line.strip_prefix("data:").map(serde_json::from_str::<Value>) {
            verdict = check("the console", of_json(&document), &is_expected);
        }
        if verdict.is_ok() || end <= Instant::now() {
            break;
        }
    }
    verdict
}

/// Returns the series of `raft_finding` from all members that respond, as Prometheus would see them.
fn scrape(lab: &Lab) -> BTreeSet<String> {
    let pages = lab.health.map(|port| get(port, "/metrics").unwrap_or_default());
    let lines = pages.iter().flat_map(|page| page.lines());
    let samples = lines.filter(|line| line.starts_with("raft_finding{"));
    samples.filter_map(|sample| sample.strip_suffix(" 1")).map(str::to_owned).collect()
}

fn of_series(series: &BTreeSet<String>) -> Findings {
    let label = |series: &str, name: &str| {
        let (_, rest) = series.split_once(&format!("{name}=\"")).expect("a label");
        rest.split('"').take(1).collect()
    };
    series.iter().map(|series| (label(series, "member"), label(series, "kind"))).collect()
}

/// Checks that the shipped rules fire about `member`, and no other member, if these series last.
/// `labels` restricts the check to some alerts.
fn assert_alert_fires(lab: &Lab, series: &BTreeSet<String>, labels: &str, member: &str) {
    let input = series.iter().map(|series| json!({ "series": series, "values": "1+0x5" }));
    let member = format!("{{member=\"{member}\"}}");
    let test = json!({
        "rule_files": [raftwright_testkit::in_project("packaging/alerts.yml")],
        "tests": [{
            "interval": "1m",
            "input_series": Vec::from_iter(input),
            "promql_expr_test": [{
                "expr": format!(r#"group by (member) (ALERTS{{alertstate="firing"{labels}}})"#),
                "eval_time": "3m",
                "exp_samples": [{ "labels": member, "value": 1 }],
            }],
        }],
    });
    let file = lab.cluster.test_dir.join("alerts-test.yml");
    fs::write(&file, test.to_string()).expect("written");
    run(&lab.cluster.test_dir, shell(&format!("promtool test rules {}", file.display()))).exits(0);
}

/// Returns the whole response, or `None` if the server is down or does not respond in time.
fn get(port: u16, path: &str) -> Option<String> {
    let mut response = String::new();
    request(port, path)?.read_to_string(&mut response).ok()?;
    Some(response)
}

fn request(port: u16, path: &str) -> Option<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(3))).ok()?;
    write!(stream, "GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").ok()?;
    Some(stream)
}
