//! Tests drawing a trace as a sequence diagram.

use raftwright_core::{NodeId, Time};
use raftwright_sim::Participant;
use raftwright_sim::diagram::{Period, draw_mermaid, draw_text};
use raftwright_sim::trace::{TraceEvent, TraceLine};

fn trace() -> Vec<TraceLine> {
    let (first, second) = (Participant::Host(0), Participant::Host(1));
    let frame = |from, to, text: &str| TraceEvent::Frame {
        from,
        to,
        text: text.into(),
        brief: text.into(),
        idle: false,
    };
    let trace = [
        TraceEvent::Started { host: 0, id: NodeId(1) },
        TraceEvent::Started { host: 1, id: NodeId(2) },
        TraceEvent::Note("not shown in the diagram".into()),
        TraceEvent::Fault { number: 4, text: "power cut at :7002".into() },
        frame(first, second, "RequestVote t1; now"),
        frame(second, first, "vote granted"),
        TraceEvent::Acted(first, "leader, term 1".into()),
        frame(Participant::Client(0), first, "Write 5/1"),
        TraceEvent::Acted(second, "commit 5".into()),
        TraceEvent::Violation("commit: too early".into()),
    ];
    (0..).zip(trace).map(|(at, what)| TraceLine { at: Time(at), what }).collect()
}

#[test]
fn the_diagram_as_text() {
    let expected = "      ms    n1 (:7001)                 n2 (:7002)                 client 0
       0    ● starts as n1             │                          │
       1    │                          ● starts as n2             │
       3    ═══ fault 4: power cut at :7002
       4    │───RequestVote t1; now───▶│                          │
       5    │◀──────vote granted───────│                          │
       6    ● leader, term 1           │                          │
       7    │◀─────────────────────Write 5/1──────────────────────│
       8    │                          ● commit 5                 │
       9    ✗✗✗ commit: too early
";
    assert_eq!(draw_text(&trace(), Period::default()), expected);
}

#[test]
fn the_diagram_as_mermaid() {
    let expected = "\
sequenceDiagram
    participant server0 as n1 (:7001)
    participant server1 as n2 (:7002)
    participant client0 as client 0
    Note over server0: 0 starts as n1
    Note over server1: 1 starts as n2
    Note over server0,client0: 3 power cut at :7002
    server0->>server1: 4 RequestVote t1, now
    server1->>server0: 5 vote granted
    Note over server0: 6 leader, term 1
    client0->>server0: 7 Write 5/1
    Note over server1: 8 commit 5
    Note over server0,client0: 9 VIOLATION commit: too early
";
    assert_eq!(draw_mermaid(&trace(), Period::default()), expected);
}

#[test]
fn only_the_last_rows_are_drawn() {
    let many: Vec<TraceLine> = (0..20).flat_map(|_| trace()).collect();
    let text = draw_text(&many, Period::default());
    // Repeated frames are drawn only once.
    assert!(text.starts_with("(63 earlier rows omitted)\n"), "{text}");
    assert_eq!(text.lines().count(), 2 + 60);
}
