//! The console's history and undo. They run the code of `raft history` and `raft revert` on a view of this
//! member.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;
use raftwright_handlers::status::{Code, Status};
use raftwright_handlers::{Backend, write};
use raftwright_history::{Change, History, Obstacle, Period, Rules, Source, Step, Value, Verdict};
use raftwright_protocol::{Consistency, Reason};
use raftwright_store::{
    Done, Keys, PastView, Position, Query, REVERT_VERSION, ReadMode, Selection, Store, StoreAnswer,
    StoreRejection,
};
use raftwright_values::{Format, Line, Sign, difference, readable};

use super::{ROWS_MAX, Span, WORK_MAX};
use crate::messages::{
    ChangeRow, DeletedKeyListRequest, DeletedKeyListResponse, DifferenceLine, KeyChangeRequest,
    KeyChangeResponse, KeyHistoryRequest, KeyHistoryResponse, UndoRequest, UndoResponse,
};
use crate::services::Call;

/// Maximum number of changes in a page of a key's history.
const CHANGES_MAX: usize = 50;

/// A list of deleted keys ends its page after this many of the store's pages.
const PAGES_MAX: usize = 8;

/// Maximum number of lines in a difference, and of bytes in a line and in a readable value.
const LINES_MAX: usize = 2000;
const LINE_BYTES_MAX: usize = 2048;
const READABLE_BYTES_MAX: usize = 256 << 10;

/// Larger values are neither decoded nor compared, because that takes up to 100 times their size in memory.
const DECODED_BYTES_MAX: usize = 2 << 20;

/// Memory that one call may need, in bytes.
const CALL_BYTES: usize = 8 << 20;

struct Member(PastView);

impl Source for Member {
    type Error = Status;

    fn ask(&self, query: &Query) -> Result<StoreAnswer, Status> {
        Ok(self.0.ask(query))
    }
}

/// Runs `read` on the history of the selected keys, on a thread that may block. `check` gets what the user may
/// read, before and after.
async fn read_history<T: Send + 'static>(
    call: &Call,
    selection: Selection,
    check: impl Fn(&[Span]) -> Result<(), Status>,
    read: impl FnOnce(&History<'_, Member>) -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    check(&super::readable(call)?.0)?;
    call.caller().throttle(WORK_MAX / 4).await;
    let _guard = call.caller().admit(CALL_BYTES).await;
    let member = Member(call.read(Consistency::Linearizable, Store::past_view).await?);
    let (_, is_administrator) = super::readable(call)?;
    let work = move || read(&History::open(&member, selection, is_administrator)?);
    let result = call.run_blocking(work).await??;

    let (spans, is_still_administrator) = super::readable(call)?;
    if is_administrator && !is_still_administrator {
        return Err(Status::permission_denied(Reason::denied(
            "the user is no longer an administrator",
        )));
    }
    check(&spans).map(|()| result)
}

fn covers(spans: &[Span], key: &[u8]) -> bool {
    spans.iter().any(|(from, until)| from <= key && until.as_ref().is_none_or(|it| key < it))
}

/// Like [`read_history`], for one key.
async fn read_key<T: Send + 'static>(
    call: &Call,
    key: &Bytes,
    read: impl FnOnce(&History<'_, Member>) -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let denied = || Status::permission_denied(Reason::denied("the user may not read this key"));
    let check = |spans: &[Span]| covers(spans, key).then_some(()).ok_or_else(denied);
    read_history(call, Selection::of(Keys::One(key.clone())), check, read).await
}

/// Returns up to `limit` changes after the revision `after`, up to and including `through`, newest first.
fn newest_changes(
    history: &History<'_, Member>,
    after: u64,
    through: u64,
    limit: usize,
) -> Result<Vec<Change>, Status> {
    let mut list = history.changes(Position::after(through), after);
    list.pass_gaps();
    let mut changes = Vec::new();
    while changes.len() < limit
        && let Some(page) = list.next_page()?
    {
        changes.extend(page);
    }
    changes.truncate(limit);
    Ok(changes)
}

fn row_of(change: &Change) -> ChangeRow {
    ChangeRow {
        revision: change.revision(),
        date_ms: change.attribution.as_ref().map_or(0, |it| it.date_ms),
        who: change.author().map(ToString::to_string).unwrap_or_default(),
        change: change.verb().into(),
        version: change.record.version(),
        create_revision: change.record.create_revision(),
        lease: change.record.lease(),
        key: Bytes::new(),
    }
}

/// Lists one page of the changes of a key.
pub(crate) async fn list(
    call: &Call,
    request: KeyHistoryRequest,
) -> Result<KeyHistoryResponse, Status> {
    let KeyHistoryRequest { key, before, after } = request;
    let (bounds, mut rows) = read_key(call, &key, move |history| {
        let mut changes = newest_changes(history, after, before.wrapping_sub(1), CHANGES_MAX + 1)?;
        history.attribute(&mut changes)?;
        Ok((history.bounds(), Vec::from_iter(changes.iter().map(row_of))))
    })
    .await?;
    let next = rows.get(CHANGES_MAX).map_or(0, |row| row.revision + 1);
    rows.truncate(CHANGES_MAX);
    Ok(KeyHistoryResponse {
        header: call.header(bounds.newest).await?,
        rows,
        next,
        oldest: bounds.reach,
    })
}

/// Returns the value before the first change and the value after the second.
fn values_of(history: &History<'_, Member>, pair: [&Change; 2]) -> Result<[Value; 2], Status> {
    let mut values = [Value::Unknown, Value::Unknown];
    history.read_values(&[pair], |_, before, after| {
        values = [before, after];
        Ok(true)
    })?;
    Ok(values)
}

/// Decides how a key goes back to its state before `revision`, unless it has changed after `seen`.
fn judge(history: &History<'_, Member>, revision: u64, seen: u64) -> Result<Verdict, Status> {
    let Some(after) = revision.checked_sub(1).filter(|it| *it >= history.bounds().reach) else {
        return Ok(Verdict::Skip(Obstacle::ValueUnknown));
    };
    let period = Period { after, through: seen.max(revision), author: None };
    let Some(it) = history.candidates(period, history.bounds().newest, |_| true)?.pop() else {
        return Ok(Verdict::Same);
    };
    let values = values_of(history, [&it.first, &it.last])?;
    Rules::default().judge(it.last.record.key(), values.each_ref(), it.obstacle, |_| Ok(false))
}

/// Says what one change has changed, and how to undo it.
pub(crate) async fn describe(
    call: &Call,
    request: KeyChangeRequest,
) -> Result<KeyChangeResponse, Status> {
    let KeyChangeRequest { key, revision } = request;
    read_key(call, &key, move |history| {
        let Some(change) = newest_changes(history, revision.saturating_sub(1), revision, 1)?.pop()
        else {
            return Err(Status::rejection(Code::InvalidArgument, "this change is no longer kept"));
        };
        let [before, after] = values_of(history, [&change; 2])?;
        let shown = if change.record.is_deleted() { &before } else { &after };
        let mut response = KeyChangeResponse {
            value: Bytes::copy_from_slice(shown.bytes()),
            is_previous_unknown: before == Value::Unknown,
            is_value_unknown: *shown == Value::Unknown,
            ..KeyChangeResponse::default()
        };
        (response.readable, response.format) = readable_start(shown.bytes());
        if ![&before, &after].contains(&&Value::Unknown) {
            response.lines = first_lines(before.bytes(), after.bytes());
        }
        match (judge(history, revision, u64::MAX)?, revert_command(&change)) {
            (Verdict::Skip(obstacle), _) => response.undo_obstacle = obstacle.to_string(),
            (Verdict::Same, _) => {
                response.undo_obstacle = "the key is already in its earlier state".into()
            }
            (Verdict::Take(step), _) if step.key.contains(&0) => {
                response.undo_obstacle = "a command line cannot name a key with a zero byte; use raft revert with --prefix".into();
            }
            (Verdict::Take(_), command) => response.command = command,
        }
        Ok(response)
    })
    .await
}

fn readable_start(value: &[u8]) -> (String, String) {
    let is_decoded = value.len() <= DECODED_BYTES_MAX;
    let mut readable = readable(if is_decoded { value } else { &value[..READABLE_BYTES_MAX] });
    readable.text.truncate(readable.text.floor_char_boundary(READABLE_BYTES_MAX));
    let format = match readable.format {
        Format::Text => "text",
        Format::Json => "json",
        Format::Kubernetes => "kubernetes",
        Format::Binary => "binary",
    };
    (readable.text, format.into())
}

fn first_lines(old: &[u8], new: &[u8]) -> Vec<DifferenceLine> {
    let gap = |text: &str| Line {
        sign: Sign::Gap,
        text: format!("{text}; raft history --diff shows all"),
    };
    let mut lines = match old.len().max(new.len()) {
        ..=DECODED_BYTES_MAX => difference(old, new),
        _ if old == new => Vec::new(),
        _ => vec![gap("the values are too large to compare here")],
    };
    if lines.len() > LINES_MAX {
        lines.splice(LINES_MAX.., [gap("there are more differences")]);
    }
    let convert = |Line { sign, mut text }| {
        if text.len() > LINE_BYTES_MAX {
            text.replace_range(text.floor_char_boundary(LINE_BYTES_MAX).., "...");
        }
        let sign = match sign {
            Sign::Same => "",
            Sign::Removed => "-",
            Sign::Added => "+",
            Sign::Gap => "...",
        };
        DifferenceLine { sign: sign.into(), text }
    };
    lines.into_iter().map(convert).collect()
}

/// Returns the command that puts a key back to its state before `change`, quoted for bash and zsh.
fn revert_command(change: &Change) -> String {
    let (key, revision) = (change.record.key(), change.revision());
    let quote = |text: &[u8]| {
        let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-:@".contains(byte);
        match str::from_utf8(text) {
            Ok(plain) if !text.is_empty() && text.iter().all(is_plain) => plain.to_owned(),
            _ => format!("$'{}'", text.escape_ascii()).replace('!', "\\x21"),
        }
    };
    let (key, revision) = (quote(key), revision - 1);
    if key.starts_with('-') || key.starts_with("$'-") {
        format!("raft revert --to-revision {revision} -- {key}")
    } else {
        format!("raft revert {key} --to-revision {revision}")
    }
}

/// Puts a key back to its state before a revision.
pub(crate) async fn undo(call: &Call, request: UndoRequest) -> Result<UndoResponse, Status> {
    let UndoRequest { key, revision, seen } = request;
    let plan = move |it: &History<'_, Member>| Ok((it.bounds().newest, judge(it, revision, seen)?));
    let (mut newest, verdict) = read_key(call, &key, plan).await?;
    let (mut change, mut skipped) = ("", None);
    match verdict {
        Verdict::Same => {}
        Verdict::Skip(obstacle) => skipped = Some(obstacle),
        Verdict::Take(step) => {
            let is_upgraded = call.etcd().own.commands_version().await? >= REVERT_VERSION;
            let verb = step.verb();
            let StoreAnswer::Txn { revision, done, .. } =
                write(call, Step::command(&[step], newest, is_upgraded)).await?
            else {
                return Err(StoreRejection::Malformed.into());
            };
            newest = revision;
            match done[..] {
                [Done::Txn { succeeded: true, .. }] => change = verb,
                _ => skipped = Some(Obstacle::Changed),
            }
        }
    }
    let skipped = skipped.map(|it| it.to_string()).unwrap_or_default();
    Ok(UndoResponse { header: call.header(newest).await?, change: change.into(), skipped })
}

/// Lists one page of the keys that are deleted now.
pub(crate) async fn list_deleted(
    call: &Call,
    request: DeletedKeyListRequest,
) -> Result<DeletedKeyListResponse, Status> {
    let DeletedKeyListRequest { prefix, search, before } = request;
    let before = match &*before {
        "" => Position::after(u64::MAX),
        number => Position::from_number(number.parse().map_err(Status::malformed)?),
    };
    let (spans, _) = super::readable(call)?;
    let now = call.read(Consistency::Linearizable, Store::newest_view).await?;

    let read = move |history: &History<'_, Member>| {
        let mut list = history.changes(before, 0);
        let (mut found, mut listed, mut next) = (Vec::new(), BTreeSet::new(), None);
        'pages: for _ in 0..PAGES_MAX {
            next = None;
            let Some(page) = list.next_page()? else { break };
            for change in page.into_iter().filter(|it| it.record.is_deleted()) {
                let key = change.record.key();
                if covers(&spans, key)
                    && listed.insert(key.to_vec())
                    && now.count(&Keys::One(Bytes::copy_from_slice(key)), 0, ReadMode::Streaming)?
                        == 0
                {
                    next = Some(change.at);
                    found.push(change);
                    if found.len() == ROWS_MAX {
                        break 'pages;
                    }
                }
            }
            next = Some(list.position());
        }
        history.attribute(&mut found)?;
        found.sort_by(|a, b| {
            (Reverse(a.revision()), a.record.key()).cmp(&(Reverse(b.revision()), b.record.key()))
        });
        let row =
            |it: &Change| ChangeRow { key: Bytes::copy_from_slice(it.record.key()), ..row_of(it) };
        let next = next.map(|at| at.to_number().to_string()).unwrap_or_default();
        Ok(DeletedKeyListResponse { rows: found.iter().map(row).collect(), next })
    };
    let selection = Selection { keys: Keys::prefix(prefix), contains: search.into() };
    let mut response = read_history(call, selection, |_| Ok(()), read).await?;
    let (spans, _) = super::readable(call)?;
    response.rows.retain(|row| covers(&spans, &row.key));
    Ok(response)
}
