//! The responses that one client session stores, sorted by sequence number.
//!
//! New responses are almost always appended at the end and old ones are removed from the front, so
//! they are kept in a sorted deque.

use std::collections::VecDeque;

use bytes::Bytes;
use raftwright_core::LogId;

/// The stored responses of one client session, as `(sequence number, log position, response)`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StoredAnswers(VecDeque<(u64, LogId, Bytes)>);

impl StoredAnswers {
    pub(super) fn get(&self, sequence: u64) -> Option<(LogId, Bytes)> {
        let (_, at, response) = self.0.get(self.find_position(sequence).ok()?)?;
        Some((*at, response.clone()))
    }

    /// Stores the response to a request, replacing any earlier response with the same sequence
    /// number.
    pub(super) fn insert(&mut self, sequence: u64, at: LogId, response: Bytes) {
        let position = self.find_position(sequence);
        let answer = (sequence, at, response);
        match position {
            Ok(position) => self.0[position] = answer,
            Err(position) => self.0.insert(position, answer),
        }
    }

    /// Returns the lowest sequence number that has a stored response.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.0.front().map(|(sequence, ..)| *sequence)
    }

    /// Removes and returns the oldest response if its sequence number is below `lowest`.
    pub(super) fn pop_below(&mut self, lowest: u64) -> Option<Bytes> {
        self.0.pop_front_if(|(sequence, ..)| *sequence < lowest).map(|(_, _, response)| response)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(u64, LogId, Bytes)> {
        self.0.iter()
    }

    /// Searches for a sequence number. Like `binary_search`, returns `Ok` with its position, or
    /// `Err` with the position at which to insert it.
    fn find_position(&self, sequence: u64) -> Result<usize, usize> {
        // Fast path: a new request usually has a higher sequence number than all stored ones.
        if self.0.back().is_none_or(|(last, ..)| *last < sequence) {
            return Err(self.0.len());
        }
        self.0.binary_search_by_key(&sequence, |(sequence, ..)| *sequence)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use raftwright_core::Random;

    #[test]
    fn the_oldest_answers_are_removed_first() {
        let mut random = Random::new(1);
        let mut lowest = 0;
        let mut answers = StoredAnswers::default();
        let mut reference_model = BTreeMap::new();
        for index in 1..2000 {
            let sequence = lowest + random.below(20);
            let at = LogId::new(index, 1);
            let response = Bytes::from(index.to_string());
            answers.insert(sequence, at, response.clone());
            reference_model.insert(sequence, (at, response));
            lowest += random.below(3);
            while answers.pop_below(lowest).is_some() {}
            reference_model.retain(|sequence, _| *sequence >= lowest);
            assert_eq!(answers.oldest(), reference_model.keys().next().copied());
            let all =
                answers.iter().map(|(sequence, at, response)| (*sequence, (*at, response.clone())));
            assert!(all.eq(reference_model.clone()));
            let probe = lowest + random.below(20);
            assert_eq!(answers.get(probe), reference_model.get(&probe).cloned());
        }
    }
}
