//! The user and password with which a replica logs in to etcd.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use super::StoreConfig;
use super::check::ConfigChecker;

const USER_SETTING: &str = "etcd-user";

const PASSWORD_FILE_SETTING: &str = "etcd-password-file";

/// The permission bit that makes a file world-readable.
const READABLE_BY_ALL: u32 = 0o004;

/// Credentials for etcd. The password stays in its file, so that it never appears in logs, process lists or
/// `config show`, and can be rotated while the replica runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EtcdLogin {
    /// Name of the etcd user.
    pub user: String,
    /// Path of a file that contains only the password.
    pub password_file: PathBuf,
}

impl EtcdLogin {
    /// Reads the current password from its file, without trailing line breaks.
    ///
    /// # Errors
    /// The file is unreadable, empty or not UTF-8. The message includes the path.
    pub fn password(&self) -> Result<String, String> {
        read_password(&self.password_file)
    }
}

fn read_password(path: &Path) -> Result<String, String> {
    let bytes =
        std::fs::read(path).map_err(|error| format!("file {} cannot be read: {error}", path.display()))?;
    let text = metasrv_settings::decode(&bytes).map_err(|why| format!("file {} {why}", path.display()))?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(format!("file {} is empty: write the password into it", path.display()));
    }
    Ok(password.to_owned())
}

/// Validates the etcd login. The user and the password file must be set together, and not with the embedded
/// store.
pub(super) fn check_etcd_login(
    checker: &mut ConfigChecker<'_>,
    store: Option<&StoreConfig>,
) -> Option<EtcdLogin> {
    let given = |name: &str| checker.text(name).filter(|text| !text.is_empty());
    let (user, password_file) = match (given(USER_SETTING), given(PASSWORD_FILE_SETTING)) {
        (None, None) => return None,
        (Some(_), None) => {
            checker.add_error(
                PASSWORD_FILE_SETTING,
                format!(
                    "must be set, because {USER_SETTING} is set. It names the file with that user's password"
                ),
            );
            return None;
        }
        (None, Some(_)) => {
            checker.add_error(
                USER_SETTING,
                format!("must be set, because {PASSWORD_FILE_SETTING} is set. It names the etcd user with that password"),
            );
            return None;
        }
        (Some(user), Some(file)) => (user, PathBuf::from(file)),
    };
    if matches!(store, Some(StoreConfig::Embedded { .. })) {
        checker.add_error(
            USER_SETTING,
            "applies only to etcd, but the store is embedded. Remove it, or set etcd-endpoints",
        );
        return None;
    }
    let login = EtcdLogin { user, password_file };
    match login.password() {
        Err(error) => checker.add_error(PASSWORD_FILE_SETTING, error),
        Ok(_) => {
            let mode = std::fs::metadata(&login.password_file).map(|file| file.permissions().mode());
            if mode.is_ok_and(|mode| mode & READABLE_BY_ALL != 0) {
                let file = metasrv_settings::shell::quote_path(&login.password_file);
                checker.add_warning(
                    PASSWORD_FILE_SETTING,
                    format!("is readable by every user of this machine. Run `chmod o= {file}`"),
                );
            }
        }
    }
    Some(login)
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::io::Write as _;

    use super::super::setting::Flags;
    use super::super::{LoadedConfig, load};
    use super::*;

    fn loaded(values: &[(&'static str, &str)]) -> LoadedConfig {
        let values = values.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        load(&Flags { config: None, values }, [])
    }

    fn problems(values: &[(&'static str, &str)]) -> String {
        loaded(values).config.unwrap_err().to_string()
    }

    /// Checks that an incomplete login, or a login with the embedded store, is rejected with an error that
    /// names the setting.
    #[test]
    fn a_login_is_a_user_with_a_password_for_an_etcd() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap().to_owned();
        let etcd = ("etcd-endpoints", "http://127.0.0.1:2379");
        let whole = [etcd, (USER_SETTING, "metasrv"), (PASSWORD_FILE_SETTING, path.as_str())];
        assert!(problems(&whole).contains("is empty"));
        file.write_all(b" pass word \r\n").unwrap();
        let login = loaded(&whole).config.unwrap().etcd_login.unwrap();
        assert_eq!((login.user.as_str(), login.password().unwrap().as_str()), ("metasrv", " pass word "));

        assert!(problems(&[etcd, (USER_SETTING, "metasrv")]).starts_with("etcd-password-file: must be set"));
        assert!(problems(&[etcd, (PASSWORD_FILE_SETTING, &path)]).starts_with("etcd-user: must be set"));
        let embedded =
            [("embedded", "/data"), (USER_SETTING, "metasrv"), (PASSWORD_FILE_SETTING, path.as_str())];
        assert!(problems(&embedded).contains("applies only to etcd"));
        assert!(
            problems(&[etcd, (USER_SETTING, "metasrv"), (PASSWORD_FILE_SETTING, "/nonexistent")])
                .contains("cannot be read")
        );
    }

    /// Checks that a world-readable password file causes a warning, not an error.
    #[test]
    fn a_password_that_everybody_can_read_is_a_warning() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(b"secret").unwrap();
        let path = file.path().to_str().unwrap();
        let whole = [
            ("etcd-endpoints", "http://127.0.0.1:2379"),
            (USER_SETTING, "metasrv"),
            (PASSWORD_FILE_SETTING, path),
        ];
        for (mode, warned) in [(0o640, false), (0o644, true)] {
            std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
            let loaded = loaded(&whole);
            assert!(loaded.config.is_ok());
            assert_eq!(loaded.warnings.iter().any(|found| found.to_string().contains("chmod o=")), warned);
        }
    }
}
