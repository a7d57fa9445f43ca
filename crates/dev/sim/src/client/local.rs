//! In-process clients, which run inside a server instead of connecting over the network. The
//! handlers of etcd's API submit their requests in the same way.
//!
//! This file is the client side. The server side is in `host/local_calls.rs`.

use std::mem;

use raftwright_protocol::{Outcome, UserId};

use crate::cluster::Cluster;
use crate::host::local_calls::{LocalCaller, no_process};
use crate::network::Participant;
use crate::schedule::Schedule;
use crate::world::random::random_stream;

/// In one of this many runs with [`Schedule::Random`], client 0 and the greedy client are
/// in-process clients.
const LOCAL_ONE_IN: u64 = 3;

/// Before each new operation, an in-process client cancels its pending operations with a
/// probability of one in this many.
const CANCELS_ONE_IN: u64 = 6;

impl Cluster {
    /// Returns the identity of the new client `index` if it is an in-process client, and `None` if
    /// it uses the network.
    pub(super) fn new_local_caller(
        &mut self,
        index: usize,
        user: UserId,
        timeout: u64,
    ) -> Option<LocalCaller> {
        let world = &mut self.world;
        let is_local = world.settings.schedule == Schedule::Random
            && random_stream(world.plan.seed, "local", 0).below(LOCAL_ONE_IN) == 0
            && (index == 0 && world.settings.clients > 0 || index == world.first_greedy());
        is_local.then(|| LocalCaller {
            number: 1 + world.random.below(1 << 60),
            index,
            user,
            timeout,
        })
    }

    /// Occasionally cancels the pending operations of an in-process client.
    pub(super) fn maybe_cancel_local_calls(&mut self, index: usize) {
        if self.clients[index].local.is_some() && self.world.random.below(CANCELS_ONE_IN) == 0 {
            self.cancel_local_calls(index);
        }
    }

    /// Cancels the pending operations of an in-process client. Does nothing for other clients.
    pub(super) fn cancel_local_calls(&mut self, index: usize) {
        let Some(caller) = self.clients[index].local else { return };
        for host in &mut self.hosts {
            self.world.set_current_actor(host.participant());
            if let Some(process) = &mut host.process {
                process.cancel_local(&mut self.world, caller);
            }
        }
        self.world.set_current_actor(Participant::Client(index));
    }

    /// Passes the new operations of in-process clients to their server, and passes results back.
    /// All in-process clients use the same server for as long as it is a member.
    pub(crate) fn carry_local_calls(&mut self) {
        while !self.world.local_calls.is_empty() || !self.world.local_results.is_empty() {
            let first = self.world.plan.seed as usize % self.hosts.len();
            let mut hosts = (first..self.hosts.len()).chain(0..first);
            let host = hosts.find(|host| self.hosts[*host].member().is_some()).unwrap_or(first);
            for (caller, id, op) in mem::take(&mut self.world.local_calls) {
                self.world.set_current_actor(Participant::Host(host));
                match &mut self.hosts[host].process {
                    Some(process) => process.submit_local(&mut self.world, caller, id, op),
                    None => {
                        let error = no_process(Outcome::NotSent);
                        self.world.local_results.push((caller, id, Err(error)));
                    }
                }
            }
            for (caller, id, result) in mem::take(&mut self.world.local_results) {
                let client = &mut self.clients[caller.index];
                // The client may have been replaced since it submitted the operation.
                if client.local == Some(caller) {
                    self.world.set_current_actor(Participant::Client(caller.index));
                    client.finish_operation(&mut self.world, id, result);
                }
            }
        }
    }
}
