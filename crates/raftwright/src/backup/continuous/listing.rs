//! Lists a directory or an S3 prefix, whatever names it contains.
//!
//! The listings of `object_store` fail as a whole on a single name that is not one of its paths,
//! such as `a//b` or a name that is not UTF-8. Such a stray file must not prevent a restore.

use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::Path;
use std::{fs, io};

use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Error::{BadSegment, EmptySegment};

use super::fault::Fault;
use super::objects::Pulse;

/// The largest page that S3 returns.
const PAGE_KEYS: usize = 1000;

/// What a listing returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    Objects,
    /// Only the folders that are directly in the listed folder.
    Folders,
}

/// Lists the names that sort after `after`, relative to `folder`.
pub(super) async fn list_bucket(
    s3: &AmazonS3,
    folder: &str,
    after: &str,
    wanted: Wanted,
    pulse: &Pulse,
) -> Result<Vec<String>, Fault> {
    let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
    let mut options = PaginatedListOptions {
        offset: (!after.is_empty()).then(|| format!("{prefix}{after}")),
        delimiter: (wanted == Wanted::Folders).then(|| "/".into()),
        ..PaginatedListOptions::default()
    };
    let (mut keys, mut page_keys) = (Vec::new(), PAGE_KEYS);
    loop {
        options.max_keys = Some(page_keys);
        let page = s3.list_paginated(Some(&prefix), options.clone()).await;
        pulse.beat();
        match page {
            Ok(page) => {
                let objects = page.result.objects.into_iter().map(|object| object.location);
                keys.extend(objects.filter(|_| wanted == Wanted::Objects).map(String::from));
                keys.extend(page.result.common_prefixes.into_iter().map(String::from));
                options.page_token = page.page_token;
                if options.page_token.is_none() {
                    break;
                }
                page_keys = PAGE_KEYS.min(2 * page_keys);
            }
            // Shrink the page until it consists of the invalid name, and then continue after it.
            Err(object_store::Error::InvalidPath { .. }) if page_keys > 1 => page_keys /= 2,
            Err(object_store::Error::InvalidPath {
                source: EmptySegment { path } | BadSegment { path, .. },
            }) if options.offset.as_ref().is_none_or(|offset| *offset < path) => {
                let is_folder = wanted == Wanted::Folders && path.ends_with('/');
                let last = if is_folder { format!("{path}{}", char::MAX) } else { path.clone() };
                (options.offset, options.page_token) = (Some(last), None);
                keys.push(path);
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(keys.iter().filter_map(|key| key.strip_prefix(&prefix)).map(str::to_owned).collect())
}

/// Lists the names in `dir` that sort after `after`. A directory that does not exist is empty.
pub(super) fn list_directory(
    dir: &Path,
    after: &str,
    wanted: Wanted,
    pulse: &Pulse,
) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(dir) {
        // A link that leads nowhere probably points to a volume that is not mounted.
        Err(error) if dir.ancestors().any(|it| it.is_symlink() && !it.exists()) => {
            return Err(io::Error::other(format!("cannot follow a symbolic link: {error}")));
        }
        Err(error) if error.kind() == NotFound => return Ok(Vec::new()),
        Err(error) if error.kind() == NotADirectory && wanted == Wanted::Objects => {
            return Ok(Vec::new());
        }
        entries => entries?,
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry?;
        pulse.beat();
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_wanted = match wanted {
            Wanted::Objects => !is_unfinished_upload(&name),
            Wanted::Folders => !entry.file_type()?.is_file(),
        };
        if is_wanted && *name > *after {
            names.push(name);
        }
    }
    Ok(names)
}

/// `object_store` writes a file as `NAME#NUMBER` before it links it to its name. An NFS client
/// renames a deleted file that is still open to `.nfsNUMBER`.
fn is_unfinished_upload(name: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit());
    name.starts_with(".nfs") || name.rsplit_once('#').is_some_and(|(_, rest)| is_number(rest))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn an_odd_name_is_listed_and_a_broken_link_is_not_empty() {
        let temp = tempfile::tempdir().unwrap();
        let list = |dir: &Path| list_directory(dir, "a", Wanted::Objects, &Pulse::default());
        for name in [&b"a"[..], b"b#1", b"caf\xe9"] {
            fs::write(temp.path().join(OsStr::from_bytes(name)), "").unwrap();
        }
        assert_eq!(list(temp.path()).unwrap(), ["caf\u{fffd}"]);

        let link = temp.path().join("link");
        assert!(list(&link.join("below")).unwrap().is_empty());
        std::os::unix::fs::symlink("nowhere", &link).unwrap();
        assert!(list(&link.join("below")).is_err());
    }
}
