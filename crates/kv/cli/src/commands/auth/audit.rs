//! `raft auth audit`: shows who changed members, users and roles, and when.

use clap::Args;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use raftwright_protocol::users::AuditRecord;
use serde_json::json;

use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::output::Table;
use crate::output::text::format_timestamp;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct AuditArgs {
    /// Number of recent changes to show; the cluster keeps the last 10000
    #[arg(long, value_name = "N", default_value_t = 20)]
    last: u32,
    #[command(flatten)]
    client: ClientArgs,
}

impl AuditArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let config = &self.client.load(context)?;
        let output = &context.output;
        let view = config.wait(config.client(output)?.list_users(self.last), READ)?;

        let mut table = Table::new(&["date", "index", "user", "change"]);
        let mut objects = Vec::new();
        for AuditRecord { at, date_ms, user, command, .. } in &view.audit_records {
            let date =
                i64::try_from(*date_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
            let local =
                date.map(|date| format_timestamp(&date.to_zoned_datetime(TimeZone::system())));
            let what = command.to_string();
            let index = at.0.to_string();
            table.add_row(vec![local.unwrap_or("-".into()), index, user.clone(), what.clone()]);
            objects
                .push(json!({ "date_ms": date_ms, "index": at.0, "user": user, "change": what }));
        }
        output.write_table(&table, "changes", objects, json!({}))
    }
}
