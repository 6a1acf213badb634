//! The folder of one host, which has everything that its node needs.

use std::path::{Path, PathBuf};

use super::certificates::{generate_key, parse_key};
use super::error::SetupError;
use super::host::Host;
use super::originals::Originals;
use super::record::{Record, checksum};
use super::{config_text, create_private_directory};
use crate::cli::private_file;

/// The changes that bring a folder up to date.
pub(super) struct Folder {
    pub(super) host: Host,
    pub(super) path: PathBuf,
    /// Whether the host has had no configuration.
    pub(super) is_new: bool,
    /// Whether the folder has a certificate that setup cannot renew.
    pub(super) keeps_certificate: bool,
    /// The name and the content of each file to write, in order.
    pub(super) changes: Vec<(&'static str, String)>,
}

impl Folder {
    /// Finds the changes, and writes nothing. `sets_archive` says whether the record's archive also
    /// replaces the one in an existing configuration.
    pub(super) fn plan(
        dir: &Path,
        host: &Host,
        record: &Record,
        originals: &Originals,
        sets_archive: bool,
    ) -> Result<Self, SetupError> {
        let path = dir.join(host.id());
        let mut folder = Self {
            host: host.clone(),
            is_new: !path.join(CONFIG).exists(),
            path,
            keeps_certificate: false,
            changes: Vec::new(),
        };
        for (name, key) in &originals.keys {
            folder.plan_copy(dir, name, key, None)?;
        }
        folder.plan_copy(dir, "users.json", &originals.users, record.users_checksum)?;
        folder.plan_certificate(originals, record)?;
        folder.plan_config(record, sets_archive)?;
        Ok(folder)
    }

    pub(super) fn write(&self) -> Result<(), SetupError> {
        create_private_directory(&self.path)?;
        for (name, text) in &self.changes {
            private_file::write(&self.path.join(name), text)?;
        }
        Ok(())
    }

    /// Copies an original from `dir`. It replaces only a copy with the checksum `outdated`, because
    /// any other may have the only record of a key or a password.
    fn plan_copy(
        &mut self,
        dir: &Path,
        name: &'static str,
        text: &str,
        outdated: Option<u32>,
    ) -> Result<(), SetupError> {
        let (copy, original) = (self.path.join(name), dir.join(name));
        match private_file::read(&copy)? {
            Some(found) if found == text => {}
            Some(found) if Some(checksum(&found)) != outdated => {
                return Err(SetupError::Differs { copy, original });
            }
            _ => self.changes.push((name, text.to_owned())),
        }
        Ok(())
    }

    fn plan_certificate(
        &mut self,
        originals: &Originals,
        record: &Record,
    ) -> Result<(), SetupError> {
        let issued = record.issued_names(&self.host);
        let (file, key_file) = (self.path.join("http.crt"), self.path.join("http.key"));
        let (found, key) = (private_file::read(&file)?, private_file::read(&key_file)?);
        let authority = match (&originals.authority, found) {
            (Some(authority), None) => authority,
            (Some(authority), Some(found)) if authority.can_renew(&file, &found, &issued)? => {
                authority
            }
            (None, None) => return Err(SetupError::NoAuthority(file)),
            (_, Some(_)) if key.is_none() => return Err(SetupError::Lost(key_file)),
            (_, Some(_)) => {
                self.keeps_certificate = true;
                return Ok(());
            }
        };
        let key = if let Some(text) = key {
            parse_key(&key_file, &text)?
        } else {
            let key = generate_key()?;
            self.changes.push(("http.key", key.serialize_pem()));
            key
        };
        self.changes.push((
            "http.crt",
            authority.issue(&self.host, &record.balancer(), &key)?,
        ));
        Ok(())
    }

    fn plan_config(&mut self, record: &Record, sets_archive: bool) -> Result<(), SetupError> {
        let file = self.path.join(CONFIG);
        let found = private_file::read(&file)?;
        let mut text = found
            .clone()
            .unwrap_or_else(|| config_text::of_node(&self.host, record));
        let name = config_text::parse(&file, &text)?.remove("cluster-name");
        if name.as_ref().and_then(toml::Value::as_str) != Some(&record.cluster_name) {
            return Err(SetupError::OtherName(file, record.cluster_name.clone()));
        }
        let join = record.hosts.iter().map(|host| host.addrs()[1].clone());
        config_text::set(&file, &mut text, "join", Vec::from_iter(join))?;
        if let Some(balancer) = record.balancers.last() {
            config_text::include(&file, &mut text, "http-allow-host", balancer.name())?;
        }
        if let Some(url) = record
            .archive
            .as_deref()
            .filter(|_| sets_archive || self.is_new)
        {
            config_text::set(&file, &mut text, "archive", url)?;
            if !config_text::parse(&file, &text)?.contains_key("archive-key") {
                config_text::set(&file, &mut text, "archive-key", "archive.key")?;
            }
        }
        if found.as_ref() != Some(&text) {
            self.changes.push((CONFIG, text));
        }
        Ok(())
    }
}

/// The name of a node's configuration file.
pub(super) const CONFIG: &str = "wallaby.toml";
