//! Limits the lines of minor calls, which change no key and which anybody can make in any number, such as
//! denied ones. A flood of them must not rotate the other lines away.
//!
//! Every such line uses up one of an allowance, which grows by one per period and by one per ten other lines.
//! A call without a line is counted, and its client's count follows at the end of the period. A client that
//! already has a line in this period leaves half of the allowance to the others.

use std::collections::{BTreeMap, BTreeSet};

const ALLOWANCE_MAX: u64 = 1000;

/// The number of other lines that raise the allowance by one.
const OTHER_LINES: u64 = 10;

/// A user and an address. Both are empty for the clients that have found no allowance left.
pub(super) type Client = (String, String);

#[derive(Debug, Default)]
pub(super) struct MinorCalls {
    /// How much of the allowance is used up.
    used: u64,
    other_lines: u64,
    /// The lines of this period, without their times.
    seen: BTreeSet<String>,
    /// The clients that have a line in this period, and the numbers of their calls without one.
    counts: BTreeMap<Client, u64>,
}

impl MinorCalls {
    /// Returns `true` if the call gets its `line`, and counts it otherwise.
    pub(super) fn admit(&mut self, client: Client, line: String) -> bool {
        let is_known = self.counts.contains_key(&client);
        let used_max = if is_known { ALLOWANCE_MAX / 2 } else { ALLOWANCE_MAX };
        let is_admitted = self.used < used_max && (self.seen.insert(line) || !is_known);
        let client = if is_known || is_admitted { client } else { Client::default() };
        *self.counts.entry(client).or_default() += u64::from(!is_admitted);
        self.used += u64::from(is_admitted);
        is_admitted
    }

    pub(super) fn count_other_line(&mut self) {
        self.other_lines += 1;
        self.used = self.used.saturating_sub(self.other_lines.is_multiple_of(OTHER_LINES).into());
    }

    /// Ends a period, and returns the counts to write. Those beyond the allowance wait, unless the log ends.
    pub(super) fn end_period(&mut self, is_last: bool) -> Vec<(Client, u64)> {
        self.seen.clear();
        self.counts.retain(|_, count| *count > 0);
        self.used = self.used.saturating_sub(1);
        let lines = if is_last { u64::MAX } else { ALLOWANCE_MAX.saturating_sub(self.used) };
        let mut counts = Vec::from_iter(&mut self.counts);
        counts.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
        counts.truncate(lines as usize);
        self.used += counts.len() as u64;
        counts.into_iter().map(|(client, count)| (client.clone(), std::mem::take(count))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(number: u64) -> Client {
        ("guest".into(), number.to_string())
    }

    #[test]
    fn a_flood_from_one_client_leaves_room_for_another() {
        let mut calls = MinorCalls::default();
        for _ in 0..100 {
            (0..1000).for_each(|number| _ = calls.admit(client(1), number.to_string()));
            calls.end_period(false);
        }
        assert!(calls.admit(client(2), "new".into()));
        assert!(!calls.admit(client(2), "new".into()));
        assert_eq!(calls.end_period(false), [(client(2), 1)]);
    }

    #[test]
    fn any_flood_takes_one_line_per_period_and_every_call_is_counted() {
        let (mut calls, mut lines, mut counted) = (MinorCalls::default(), 0, 0);
        for period in 1..=100 {
            for number in 0..3000 {
                let is_admitted =
                    calls.admit(client(period * 7 + number % 2000), number.to_string());
                (lines, counted) =
                    (lines + u64::from(is_admitted), counted + u64::from(is_admitted));
            }
            let counts = calls.end_period(false);
            lines += counts.len() as u64;
            counted += counts.iter().map(|(_, count)| count).sum::<u64>();
        }
        assert!(lines <= ALLOWANCE_MAX + 100, "{lines}");
        counted += calls.end_period(true).iter().map(|(_, count)| count).sum::<u64>();
        assert_eq!(counted, 300_000);
    }
}
