//! The file of saved contexts. A *context* is a name for the addresses, the name and the TLS files of one cluster, as
//! in `kubectl`.

use crate::failure::Failure;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

/// The contents of `$XDG_CONFIG_HOME/tidelog/contexts.toml`.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Contexts {
    /// The context that commands use if they are given neither an address nor a context.
    pub(crate) current: Option<String>,
    #[serde(default)]
    pub(crate) contexts: BTreeMap<String, Context>,
}

/// The settings for one cluster. The paths are absolute, so that they work in any directory.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Context {
    pub(crate) addresses: Vec<String>,
    pub(crate) cluster_name: Option<String>,
    pub(crate) tls_ca: Option<PathBuf>,
    pub(crate) tls_cert: Option<PathBuf>,
    pub(crate) tls_key: Option<PathBuf>,
}

impl Contexts {
    /// Returns the path of the file, or `None` if the environment names no home directory, as for some services.
    pub(crate) fn path() -> Option<PathBuf> {
        // The XDG specification says to ignore empty and relative paths.
        let dir = |variable| std::env::var_os(variable).map(PathBuf::from).filter(|dir| dir.is_absolute());
        let config_dir = dir("XDG_CONFIG_HOME").or_else(|| Some(dir("HOME")?.join(".config")))?;
        // Unit tests parse command lines, and must not depend on the developer's own contexts.
        (!cfg!(test)).then(|| config_dir.join("tidelog/contexts.toml"))
    }

    /// Reads the file. A missing file holds no contexts.
    pub(crate) fn load() -> Result<Contexts, Failure> {
        let Some(path) = Contexts::path() else { return Ok(Contexts::default()) };
        let contexts = match std::fs::read_to_string(&path) {
            Ok(text) => toml::from_str(&text).map_err(|error| error.message().to_owned()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Contexts::default()),
            Err(error) => Err(error.to_string()),
        };
        contexts.map_err(|reason| {
            Failure::usage(format!("cannot read the contexts in {}: {reason}", path.display()))
                .advise("fix or delete that file")
        })
    }

    /// Replaces the file atomically, so that a concurrent command never reads half of it.
    pub(crate) fn save(&self) -> Result<(), Failure> {
        let path = Contexts::path().ok_or_else(|| {
            Failure::usage("cannot save contexts: no configuration directory was found")
                .advise("set XDG_CONFIG_HOME or HOME to an absolute path")
        })?;
        // A symbolic link, as from a repository of dotfiles, stays in place.
        let path = path.canonicalize().unwrap_or(path);
        self.write_to(&path)
            .map_err(|error| Failure::failed(format!("cannot write {}: {error}", path.display())))
    }

    fn write_to(&self, path: &Path) -> std::io::Result<()> {
        let text = toml::to_string(self).map_err(std::io::Error::other)?;
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
        let mut file = std::fs::File::create(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(temporary, path)
    }

    pub(crate) fn get(&self, name: &str) -> Result<&Context, Failure> {
        self.contexts.get(name).ok_or_else(|| {
            let names = Vec::from_iter(self.contexts.keys().map(String::as_str)).join(", ");
            Failure::usage(format!("context {name:?} does not exist")).advise(match names.is_empty() {
                true => format!("create it with `tidelog context add {name} --cluster HOST:PORT`"),
                false => format!("use one of the saved contexts: {names}"),
            })
        })
    }
}
