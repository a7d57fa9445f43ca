//! Lists a directory or an S3 prefix, whatever names it contains.
//!
//! The listings of `object_store` fail as a whole on a single name that is not one of its paths,
//! such as `a//b` or a name that is not UTF-8. Such a stray file must not prevent a restore. They also
//! take any XML or HTML document for an empty listing, such as the error page of a proxy.

use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::{Path, PathBuf};
use std::{fs, io};

use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};

use super::objects::Pulse;

/// Stands for a part of a name that `object_store` would reject.
const INVALID_PART: &str = "(invalid)";

/// What a listing returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    Objects,
    /// Only the folders that are directly in the listed folder.
    Folders,
}

/// Creates HTTP clients that check S3's listings before `object_store` parses them.
#[derive(Debug)]
pub(super) struct CheckListings;

#[derive(Debug)]
struct CheckingClient(HttpClient);

impl HttpConnector for CheckListings {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(CheckingClient(ReqwestConnector::default().connect(options)?)))
    }
}

#[async_trait::async_trait]
impl HttpService for CheckingClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|it| it.contains("list-type=2"));
        let response = self.0.execute(request).await?;
        if !is_listing || !response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = body.bytes().await?;
        let xml = String::from_utf8_lossy(&body);
        if let Err(why) = check_page(&xml) {
            return Err(HttpError::new(HttpErrorKind::Decode, io::Error::other(why)));
        }
        Ok(HttpResponse::from_parts(head, with_valid_names(&xml).into()))
    }
}

/// Fails if trusting this page of an S3 listing could hide objects.
fn check_page(xml: &str) -> Result<(), &'static str> {
    const NO_LISTING: &str = "the response is not a listing of an S3 bucket";
    if !xml.contains("<ListBucketResult") {
        return Err(NO_LISTING);
    }
    if !xml.contains("<IsTruncated>true<") {
        return Ok(());
    }
    let token = xml.split_once("<NextContinuationToken>").and_then(|(_, it)| it.split('<').next());
    match token {
        None | Some("") => Err(NO_LISTING),
        // SeaweedFS uses the last name as the token, but replaces the characters that XML forbids.
        // The next page would then begin after all ASCII names.
        Some(token) if token.contains(char::REPLACEMENT_CHARACTER) => Err(
            "the server cannot continue its listing after a name with control characters; delete \
             the objects with such names",
        ),
        Some(_) => Ok(()),
    }
}

/// Replaces the invalid parts of the names in an S3 listing.
fn with_valid_names(xml: &str) -> String {
    let mut result = String::with_capacity(xml.len());
    // Each piece is a tag and the text after it.
    for piece in xml.split_inclusive('<') {
        let tagged = piece.strip_suffix('<').and_then(|piece| piece.split_once('>'));
        let Some((tag @ ("Key" | "Prefix"), name)) = tagged.filter(|it| !it.1.is_empty()) else {
            result.push_str(piece);
            continue;
        };
        let (name, slash) = name.strip_suffix('/').map_or((name, ""), |name| (name, "/"));
        let parts = name.split('/').map(|part| if is_valid(part) { part } else { INVALID_PART });
        result.extend([tag, ">", &Vec::from_iter(parts).join("/"), slash, "<"]);
    }
    result
}

/// Returns `true` if `object_store` accepts this part of a name, which is escaped for XML.
fn is_valid(part: &str) -> bool {
    let is_control = |reference: &str| {
        let number = reference.split(';').next().unwrap_or_default();
        let code = match number.strip_prefix('x') {
            Some(digits) => u32::from_str_radix(digits, 16),
            None => number.parse(),
        };
        !code.is_ok_and(|code| char::from_u32(code).is_some_and(|it| !it.is_ascii_control()))
    };
    !matches!(part.trim(), "" | "." | "..")
        && !part.contains(|it: char| it.is_ascii_control())
        && !part.split("&#").skip(1).any(is_control)
}

/// Lists the names in `dir` that sort after `after`. A directory that does not exist is empty.
pub(super) fn list_directory(
    dir: &Path,
    after: &str,
    wanted: Wanted,
    pulse: &Pulse,
) -> io::Result<Vec<String>> {
    // With a trailing slash, a link would not look like one.
    let dir = PathBuf::from_iter(dir);
    let entries = match fs::read_dir(&dir) {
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
        assert!(list(&link.join("below")).is_err() && list(&link.join("")).is_err());
    }

    #[test]
    fn a_page_that_cannot_be_continued_is_an_error() {
        let page = |rest| check_page(&format!("<ListBucketResult><IsTruncated>{rest}"));
        assert!(page("false</IsTruncated>").is_ok());
        assert!(page("true</IsTruncated><NextContinuationToken>p/a</").is_ok());
        assert!(page("true</IsTruncated>").is_err());
        assert!(page("true</IsTruncated><NextContinuationToken></").is_err());
        assert!(page("true</IsTruncated><NextContinuationToken>p/\u{fffd}1</").is_err());
    }

    #[test]
    fn only_the_invalid_parts_of_names_are_replaced() {
        let xml = "<Prefix></Prefix><Key>it&#39;s//a&#x9;/../b</Key><Prefix>a//</Prefix><S>//</S>";
        let expected = "<Prefix></Prefix><Key>it&#39;s/?/?/?/b</Key><Prefix>a/?/</Prefix><S>//</S>";
        assert_eq!(with_valid_names(xml), expected.replace('?', INVALID_PART));
    }
}
