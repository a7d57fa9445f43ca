//! Reads S3 credentials from AWS's shared credentials file.
//!
//! The environment of a running process cannot be changed, so rotating keys that come from
//! variables needs a restart. The file is read again for every request instead. It has this format:
//!
//! ```text
//! [default]
//! aws_access_key_id = AKIA...
//! aws_secret_access_key = ...
//! aws_session_token = ...
//! ```

use std::env;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use tokio::task::spawn_blocking;

/// Maximum number of bytes to read, so that a wrong path cannot exhaust memory.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// One profile of a shared credentials file.
#[derive(Clone, Debug)]
pub(super) struct CredentialsFile {
    path: PathBuf,
    profile: String,
}

/// The credentials file is unreadable or lacks the keys.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the profile '{}' in {}: {cause}", file.profile, file.path.display())]
pub(super) struct UnreadableCredentials {
    file: CredentialsFile,
    cause: io::Error,
}

/// Returns the value of an environment variable, unless it is unset or empty.
pub(super) fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

impl CredentialsFile {
    /// Returns the file to use, or `None` if the credentials come from variables or from a role.
    /// The order of precedence is that of AWS's own tools.
    pub(super) fn from_environment() -> Option<Self> {
        let preferred = ["AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE"];
        if preferred.into_iter().any(|name| variable(name).is_some()) {
            return None;
        }
        let profile = variable("AWS_PROFILE");
        let named = variable("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from);
        let is_requested = named.is_some() || profile.is_some();
        let path = named.or_else(|| Some(env::home_dir()?.join(".aws/credentials")))?;
        let file = Self { path, profile: profile.unwrap_or_else(|| "default".into()) };
        // If nobody asked for the file and it is unusable, the role is the next choice.
        (is_requested || file.read().is_ok()).then_some(file)
    }

    fn read(&self) -> io::Result<AwsCredential> {
        let mut text = String::new();
        File::open(&self.path)?.take(FILE_BYTES_MAX).read_to_string(&mut text)?;
        parse(&text, &self.profile)
            .ok_or_else(|| io::Error::other("it lacks aws_access_key_id or aws_secret_access_key"))
    }
}

impl CredentialProvider for CredentialsFile {
    type Credential = AwsCredential;

    fn get_credential<'a: 'b, 'b>(
        &'a self,
    ) -> BoxFuture<'b, object_store::Result<Arc<AwsCredential>>> {
        Box::pin(async {
            let file = self.clone();
            let read = spawn_blocking(move || file.read()).await?;
            read.map(Arc::new).map_err(|cause| {
                let source = Box::new(UnreadableCredentials { file: self.clone(), cause });
                object_store::Error::Generic { store: "S3", source }
            })
        })
    }
}

fn parse(text: &str, profile: &str) -> Option<AwsCredential> {
    let mut lines = text.lines().map(str::trim);
    let is_header = |line: &str| {
        let name = line.strip_prefix('[').and_then(|rest| rest.split_once(']'));
        name.is_some_and(|(name, _)| name.trim() == profile)
    };
    lines.find(|line| is_header(line))?;
    let section = lines.take_while(|line| !line.starts_with('['));
    let settings: Vec<_> = section.filter_map(|line| line.split_once('=')).collect();
    let setting = |wanted: &str| {
        let (_, value) =
            settings.iter().find(|(name, _)| name.trim().eq_ignore_ascii_case(wanted))?;
        Some(value.trim().to_owned()).filter(|value| !value.is_empty())
    };
    Some(AwsCredential {
        key_id: setting("aws_access_key_id")?,
        secret_key: setting("aws_secret_access_key")?,
        token: setting("aws_session_token"),
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_requested_profile_is_used() {
        let text = "[half]\naws_access_key_id=0\n\n[default]\r\n# aws_access_key_id = old\r\n\
            aws_access_key_id = a\r\naws_secret_access_key = b=\r\n\
            [ shop ]\nAWS_ACCESS_KEY_ID=c\naws_secret_access_key=d\naws_session_token=e";
        let parse = |profile| {
            let found = super::parse(text, profile)?;
            Some(format!("{} {} {:?}", found.key_id, found.secret_key, found.token))
        };
        assert_eq!(parse("default").unwrap(), "a b= None");
        assert_eq!(parse("shop").unwrap(), "c d Some(\"e\")");
        assert_eq!([parse("half"), parse("absent")], [None, None]);
    }
}
