//! Renders the leader's mounts for `/status` and `/metrics`.

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use wallaby_api::mounts::{Lease, Mount, Mounts, Rejection};
use wallaby_runtime::status::mounts::{MountState, MountStatus, MountsStatus};

/// The `mounts` section of `/status`.
pub(crate) fn section(status: &MountsStatus) -> Mounts {
    let holder = status.mounts.iter().find(|mount| mount.has_lease);
    Mounts {
        connected: status.mounts.iter().map(mount).collect(),
        lease: Lease {
            epoch: status.lease_epoch,
            held: status.is_leased,
            holder: holder.map(|mount| mount.name.clone()),
        },
    }
}

fn mount(mount: &MountStatus) -> Mount {
    let lease = if mount.has_lease {
        Some("holder")
    } else {
        mount.wants_lease.then_some("waiting")
    };
    Mount {
        name: mount.name.clone(),
        address: mount.address,
        state: mount.state.name().to_owned(),
        state_seconds: mount.state_age.as_secs(),
        applied_index: mount.applied_index,
        lag_entries: mount.lag_entries,
        write_lock: mount.has_write_lock,
        lease: lease.map(str::to_owned),
        rejection: mount.rejection.as_ref().map(|(reason, age)| Rejection {
            reason: reason.clone(),
            age_seconds: age.as_secs(),
        }),
    }
}

/// Adds the metrics. Clients choose the names of mounts, so only the lease holder's is a label.
pub(crate) fn register(registry: &mut Registry, status: &MountsStatus) {
    use MountState::{Blocked, CatchingUp, Current, Late};
    let mounts = || status.mounts.iter();
    let [states, holder] = [(); 2].map(|()| Family::<[(&str, String); 1], Gauge>::default());
    let label = |state: MountState| [("state", state.name().to_owned())];
    for state in [CatchingUp, Current, Late, Blocked] {
        states.get_or_create(&label(state)).set(0);
    }
    for mount in mounts() {
        states.get_or_create(&label(mount.state)).inc();
        if mount.has_lease {
            // A name must not be able to end its label or to start a comment.
            let name = mount.name.replace(['"', '\\', '#'], "_");
            holder.get_or_create(&[("mount", name)]).set(1);
        }
    }
    registry.register("mounts", "Connected mounts, by state", states);
    let help = "1 for the connected mount that holds the lease";
    registry.register("mount_lease_holder", help, holder);
    let waiting = mounts().filter(|mount| mount.wants_lease && !mount.has_lease);
    for (name, help, value) in [
        (
            "mount_lag_entries",
            "Raft entries that the slowest mount has not applied",
            mounts().map(|mount| mount.lag_entries).max().unwrap_or(0) as f64,
        ),
        (
            "mount_lease_waiting",
            "Mounts that wait for the lease",
            waiting.count() as f64,
        ),
        (
            "mount_lease_epoch",
            "Epoch of the lease, which increases when its holder changes",
            status.lease_epoch as f64,
        ),
    ] {
        registry.register(name, help, ConstGauge::new(value));
    }
}
