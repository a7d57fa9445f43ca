//! Tests the queries that a client sends to watch keys.

use raftwright_store::{Keys, Query, StoreAnswer, Watch};

fn events(revision: u64, through: u64) -> StoreAnswer {
    StoreAnswer::Events { revision, through, events: Vec::new() }
}

#[test]
fn a_watch_continues_after_the_last_reported_change() {
    let mut watch = Watch::new(Keys::One("beer".into()), 7, 0);
    let asks = |watch: &Watch| (watch.after(), watch.version());
    assert_eq!(watch.handle_answer(events(9, 9), 20), Ok(Vec::new()));
    assert_eq!(asks(&watch), (9, 20));
    // There are more changes than fit into one response, so the next query must not wait.
    assert_eq!(watch.handle_answer(events(15, 12), 30), Ok(Vec::new()));
    assert_eq!(asks(&watch), (12, 0));
    // A response from a lagging server must not move the watch backward.
    assert_eq!(watch.handle_answer(events(10, 10), 21), Ok(Vec::new()));
    assert_eq!(asks(&watch), (12, 21));
    assert_eq!(watch.handle_answer(StoreAnswer::Count(3), 40), Err(StoreAnswer::Count(3)));
    assert_eq!(asks(&watch), (12, 21));
    let after = Query::Events { keys: Keys::One("beer".into()), after: 12, skip: 0 };
    assert_eq!(watch.query(), after.encode());
}
