//! Tests of the parts of the HTTP server that need no node.

mod headers;
mod listen;
mod page;

#[test]
fn every_alert_is_in_the_monitoring_guide() {
    let alerts = include_str!("../../../../../packaging/alerts.yml").lines();
    let guide = include_str!("../../../../../docs/operate/monitoring.md");
    let names: Vec<_> = alerts.filter_map(|line| line.split_once("alert: ")).collect();
    assert!(names.len() >= 8, "{names:?}");
    for (_, name) in names {
        assert!(guide.contains(&format!("`{name}`")), "{name}");
    }
}
