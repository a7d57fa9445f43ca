//! Ownership of sessions: only the client that registered a session can use it.
//!
//! A client generates a random secret and sends it in the hello of each connection. Members store
//! only its hash, in the session table and so in the log and in snapshots. This way every leader
//! can check the owner, and a reader of a snapshot cannot impersonate the client.

use raftwright_protocol::ClientId;

use super::Sessions;

impl Sessions {
    /// Sets the client that a session belongs to.
    pub fn set_owner(&mut self, session: u64, owner: ClientId) {
        let session = self.class_of(session).and_then(|class| class.sessions.get_mut(&session));
        if let Some(session) = session {
            session.owner = owner;
        }
    }

    /// Returns the client that a session belongs to, or `None` if the session does not exist.
    #[must_use]
    pub fn owner(&self, session: u64) -> Option<ClientId> {
        let classes = [&self.clients, &self.one_shots];
        classes.into_iter().find_map(|class| class.sessions.get(&session)).map(|found| found.owner)
    }
}

#[cfg(test)]
mod tests {
    use raftwright_core::Index;

    use super::*;

    #[test]
    fn a_session_keeps_its_owner_in_a_snapshot() {
        let mut sessions = Sessions::default();
        let owner = ClientId::of_secret(7);
        sessions.register(Index(3), false);
        assert_eq!(sessions.owner(3), Some(ClientId::default()));
        sessions.set_owner(3, owner);
        let restored = sessions
            .empty_with_same_limits()
            .decode_sessions(sessions.encode_sessions())
            .expect("the same table");
        assert_eq!((restored.owner(3), restored.owner(4)), (Some(owner), None));
        assert_eq!(restored, sessions);
        assert!(owner.is_known() && owner != ClientId::of_secret(8));
        assert!(!ClientId::of_secret(0).is_known());
    }
}
