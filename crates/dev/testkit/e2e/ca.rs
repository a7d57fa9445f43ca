//! Certificates for tests.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use super::TestDir;

/// A certificate authority, made with `openssl`.
pub struct Ca<'a> {
    test_dir: &'a TestDir,
}

impl<'a> Ca<'a> {
    pub fn create(test_dir: &'a TestDir) -> Self {
        super::require(&["openssl"]);
        let ca = Self { test_dir };
        ca.openssl("req -x509 -nodes -days 365 -subj /CN=Company -keyout ca.key -out ca.pem");
        ca
    }

    pub fn openssl(&self, args: &str) {
        let new_key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";
        let args = if args.starts_with("req") { format!("{args} {new_key}") } else { args.into() };
        let mut command = Command::new("openssl");
        let made = command.args(args.split(' ')).current_dir(self.test_dir.path()).output();
        let made = made.expect("openssl starts");
        assert!(made.status.success(), "{args}: {}", String::from_utf8_lossy(&made.stderr));
    }

    /// Issues a certificate as `NAME.pem` and `NAME.key`. Returns the path of a combined file that
    /// contains the certificate, the CA certificate and the key.
    pub fn issue(&self, name: &str, alternative_name: &str, days: u32) -> PathBuf {
        let extensions = format!("subjectAltName={alternative_name}\n");
        fs::write(self.test_dir.join("extensions"), extensions).expect("written");
        self.openssl(&format!("req -nodes -subj /CN={name} -keyout {name}.key -out {name}.csr"));
        self.openssl(&format!(
            "x509 -req -in {name}.csr -CA ca.pem -CAkey ca.key -days {days} -extfile extensions \
             -out {name}.pem"
        ));
        let read = |file: String| fs::read(self.test_dir.join(file)).expect("it exists");
        let all = [read(format!("{name}.pem")), read("ca.pem".into()), read(format!("{name}.key"))];
        let login = self.test_dir.join(format!("{name}.login"));
        // Copy the key file first, so that the combined file gets its owner-only permissions.
        fs::copy(self.test_dir.join(format!("{name}.key")), &login).expect("copied");
        fs::write(&login, all.concat()).expect("written");
        login
    }
}
