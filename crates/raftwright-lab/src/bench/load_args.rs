//! Arguments of `raft bench` that describe the load.

use std::time::Duration;

use clap::{Args, ValueEnum};
use raftwright_cli::values::{consistency_parser, duration};
use raftwright_protocol::Consistency;

/// The type of requests that the benchmark sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum BenchWorkload {
    Append,
    Put,
    Get,
    Mixed,
}

impl BenchWorkload {
    /// Returns `true` if the workload includes gets, in which case the keys must be written first.
    pub(crate) fn gets(self) -> bool {
        matches!(self, Self::Get | Self::Mixed)
    }
}

/// The options that describe the load to generate.
#[derive(Clone, Debug, PartialEq, Args)]
pub(crate) struct Load {
    /// Workload: append, put, get, or mixed (puts and gets)
    #[arg(value_name = "WORK", value_enum, hide_possible_values = true, default_value = "append")]
    pub(crate) work: BenchWorkload,
    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 64,
          value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) clients: u32,
    /// Number of connections, shared by the clients [default: at most 16]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) connections: Option<u32>,
    /// Number of concurrent requests per client
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) in_flight: u32,
    /// Send this many requests per second, even if the cluster falls behind; latency is measured
    /// from the time at which a request was due [default: send as fast as the cluster responds]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) rate: Option<u32>,
    /// Duration of the measurement
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration)]
    pub(crate) duration: Duration,
    /// How long to run the load before the measurement starts
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = duration)]
    pub(crate) warm_up: Duration,
    /// Size of each message or value in bytes; appended messages are kept by the servers
    #[arg(long, value_name = "BYTES", default_value_t = 256,
          value_parser = clap::value_parser!(u32).range(1..=16 << 20))]
    pub(crate) value_size: u32,
    /// Number of keys, accessed in random order; workloads with gets write all keys first
    #[arg(long, value_name = "N", default_value_t = 10_000,
          value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub(crate) keys: u32,
    /// With the mixed workload: percentage of requests that are gets
    #[arg(long, value_name = "PERCENT", default_value_t = 50,
          value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) gets: u8,
    /// Consistency of gets: `linearizable` or `local`
    #[arg(long, value_name = "WHICH", default_value = "linearizable",
          hide_possible_values = true, value_parser = consistency_parser())]
    pub(crate) consistency: Consistency,
    /// Spread the connections over all members instead of using only the leader; followers forward
    /// the requests
    #[arg(long)]
    pub(crate) spread: bool,
}
