//! [`Uploader`] writes the files of a backup to its destination.

use crate::codec::{self, Recipient};
use crate::file::{BackupFile, EncodedFile};
use crate::remote::{random, sleep};
use crate::{Error, Progress, Result, Store};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::time::Duration;
use tidelog_client::Client;
use tidelog_types::Monotonic;

/// The target size of a file with records. It ends with the read that brings it to this size.
pub(crate) const CHUNK_BYTES: usize = 8 << 20;

/// Encodes and uploads the files of a backup, and enforces the rate limit.
pub(crate) struct Uploader<'a> {
    pub(crate) client: &'a Client,
    pub(crate) store: &'a Store,
    pub(crate) progress: &'a dyn Progress,
    /// The public keys for which files are encrypted.
    pub(crate) recipients: &'a [Recipient],
    /// The maximum read rate, in bytes per second.
    pub(crate) rate_limit: Option<NonZeroU64>,
    /// The number that the backup will get, unless a concurrent backup or prune takes it first.
    pub(crate) tentative_number: Cell<u64>,
    /// The total size of the files written so far.
    pub(crate) new_bytes: Cell<u64>,
    /// The earliest time at which the rate limit allows the next read.
    pub(crate) next_read_at: Cell<Monotonic>,
}

impl Uploader<'_> {
    /// Returns the recipients in the form that a manifest stores: sorted and deduplicated.
    pub(crate) fn public_keys(&self) -> Vec<String> {
        Vec::from_iter(BTreeSet::from_iter(self.recipients.iter().map(|it| it.text.clone())))
    }

    pub(crate) fn encode(&self, content: &[u8]) -> Result<EncodedFile> {
        codec::encode(content, self.recipients)
            .map_err(|error| Error::Rejected(format!("cannot encrypt: {error}")))
    }

    /// Uploads a file whose path begins with `stem`. Each upload attempt uses a new random name.
    pub(crate) async fn write(&self, stem: &str, encoded: EncodedFile) -> Result<BackupFile> {
        let new_name = || BackupFile::new(stem, self.tentative_number.get(), random(self.client), &encoded);
        let file = self.store.put(stem, &new_name, &encoded.bytes).await?;
        self.new_bytes.update(|bytes| bytes + file.bytes());
        self.progress.on_transferred(file.content_bytes());
        Ok(file)
    }

    /// Sleeps as long as the rate limit requires for the `bytes` that were just read.
    pub(crate) async fn throttle(&self, bytes: usize) {
        let (Some(rate), now) = (self.rate_limit, self.client.cluster().backend().clock().now()) else {
            return;
        };
        self.next_read_at.update(|read_at| {
            read_at.after(Duration::from_secs_f64(bytes as f64 / rate.get() as f64)).max(now)
        });
        sleep(self.client, self.next_read_at.get().since(now)).await;
    }
}
