//! The replicated settings of change data capture: whether it is enabled, and how far the webhook's
//! receiver has acknowledged the changes. The reply cache stores them.

use std::sync::Arc;

use parking_lot::Mutex;

use sql::{Capture, CaptureLimits};

use super::disk_space::reserve;
use crate::api::options::NodeOptions;

/// The committed settings, and the changes that wait for the next commit.
#[derive(Default)]
pub(crate) struct CaptureSettings(Mutex<State>);

#[derive(Default)]
struct State {
    committed: Committed,
    proposed: Vec<CaptureUpdate>,
    /// The write connection's capture, which follows the setting.
    capture: Option<Arc<Capture>>,
}

/// The settings as of the last applied entry.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Committed {
    /// The entry that enabled capture. All later commits have their changes. `None` if disabled.
    pub(crate) enabled_index: Option<u64>,
    /// The webhook's receiver has everything up to this index. `None` if there is no webhook.
    pub(crate) acknowledged_index: Option<u64>,
}

/// A change to the settings.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum CaptureUpdate {
    Enable,
    Disable,
    /// Delivery to the webhook starts after the entry that carries this update.
    StartWebhook,
    /// The cluster has no webhook any more.
    StopWebhook,
    Acknowledge(u64),
}

impl CaptureUpdate {
    /// The ID and the content under which the reply cache stores the update.
    pub(super) const fn encode(self) -> (u128, u64) {
        match self {
            Self::Enable => (CAPTURE, ON),
            Self::Disable => (CAPTURE, OFF),
            Self::StartWebhook => (WEBHOOK, ON),
            Self::StopWebhook => (WEBHOOK, OFF),
            Self::Acknowledge(index) => (WEBHOOK, index.saturating_add(FIRST_INDEX)),
        }
    }

    /// Returns `None` for the ID of something else.
    pub(super) const fn decode(id: u128, content: u64) -> Option<Self> {
        Some(match (id, content) {
            (CAPTURE, ON) => Self::Enable,
            (CAPTURE, OFF) => Self::Disable,
            (WEBHOOK, ON) => Self::StartWebhook,
            (WEBHOOK, OFF) => Self::StopWebhook,
            (WEBHOOK, FIRST_INDEX..) => Self::Acknowledge(content - FIRST_INDEX),
            _ => return None,
        })
    }

    /// Whether committing the update would change `settings`.
    fn changes(self, settings: Committed) -> bool {
        match self {
            Self::Enable => settings.enabled_index.is_none(),
            Self::Disable => settings.enabled_index.is_some(),
            Self::StartWebhook => settings.acknowledged_index.is_none(),
            Self::StopWebhook => settings.acknowledged_index.is_some(),
            Self::Acknowledge(index) => settings.acknowledged_index.is_some_and(|it| it < index),
        }
    }
}

/// Withdraws updates when it is dropped, so that a failed request has no effect later.
pub(crate) struct Proposal<'a>(&'a CaptureSettings, &'a [CaptureUpdate]);

impl Drop for Proposal<'_> {
    fn drop(&mut self) {
        self.0.0.lock().proposed.retain(|it| !self.1.contains(it));
    }
}

impl CaptureSettings {
    /// Creates the capture for the write connection.
    pub(crate) fn create_capture(&self, options: &NodeOptions) -> Arc<Capture> {
        let limits = CaptureLimits {
            // An update has two images of its row.
            bytes_max: options.transaction_bytes_max.saturating_mul(2),
            change_bytes_max: options.memory.change_bytes(),
            disk_reserve_bytes: reserve(options),
            ..CaptureLimits::default()
        };
        let capture = Arc::new(Capture::new(options.data_dir.clone(), limits));
        let mut state = self.0.lock();
        capture.set_enabled(state.committed.enabled_index.is_some());
        Arc::clone(state.capture.insert(capture))
    }

    pub(crate) fn committed(&self) -> Committed {
        self.0.lock().committed
    }

    /// Whether all of `updates` are already in effect.
    pub(crate) fn includes(&self, updates: &[CaptureUpdate]) -> bool {
        let committed = self.committed();
        !updates.iter().any(|update| update.changes(committed))
    }

    /// Makes commits carry `updates` until the result is dropped.
    pub(crate) fn propose<'a>(&'a self, updates: &'a [CaptureUpdate]) -> Proposal<'a> {
        self.0.lock().proposed.extend_from_slice(updates);
        Proposal(self, updates)
    }

    /// Makes the next commit carry an acknowledgement. It stays proposed until then.
    pub(crate) fn propose_acknowledgement(&self, index: u64) {
        let proposed = &mut self.0.lock().proposed;
        proposed.retain(|it| !matches!(it, CaptureUpdate::Acknowledge(_)));
        proposed.insert(0, CaptureUpdate::Acknowledge(index));
    }

    /// The updates that the next commit must carry.
    pub(super) fn pending(&self) -> Vec<CaptureUpdate> {
        let state = self.0.lock();
        let proposed = state.proposed.iter().copied();
        proposed.filter(|it| it.changes(state.committed)).collect()
    }

    /// Applies an update that the entry at `index` has committed.
    pub(super) fn apply(&self, update: CaptureUpdate, index: u64) {
        let mut state = self.0.lock();
        let committed = &mut state.committed;
        match update {
            CaptureUpdate::Enable => committed.enabled_index = Some(index),
            CaptureUpdate::Disable => committed.enabled_index = None,
            CaptureUpdate::StartWebhook => committed.acknowledged_index = Some(index),
            CaptureUpdate::StopWebhook => committed.acknowledged_index = None,
            CaptureUpdate::Acknowledge(index) => committed.acknowledged_index = Some(index),
        }
        let is_enabled = committed.enabled_index.is_some();
        if let Some(capture) = state
            .capture
            .as_ref()
            .filter(|it| it.is_enabled() != is_enabled)
        {
            capture.set_enabled(is_enabled);
            tracing::info!(
                index,
                is_enabled,
                "the change data capture setting has changed"
            );
        }
    }
}

/// The reply cache ID of the setting that enables capture.
pub(super) const CAPTURE: u128 = 7;
/// The reply cache ID of the webhook's state.
pub(super) const WEBHOOK: u128 = 8;
const OFF: u64 = 1;
const ON: u64 = 2;
/// The content that stands for an acknowledged index of zero.
const FIRST_INDEX: u64 = 3;
