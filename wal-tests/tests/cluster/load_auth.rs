//! The leader authorizes a forwarded backup or load again, against its own credential store.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use wal_tests::in_process::InProcessCluster;
use wal_tests::subprocess::simulated;
use wallaby_replica::{BackupFormat, BackupRequest, Database};
use wallaby_runtime::auth::{CredentialStore, Credentials, PasswordCheck, Permission};
use wallaby_runtime::requests::{RequestError, SqlResponse};

/// Grants the backup and load permissions to one user while the flag is set.
#[derive(Debug)]
struct ToggleStore(Arc<AtomicBool>);

impl CredentialStore for ToggleStore {
    fn permits(&self, caller: Option<&Credentials>, permissions: &[Permission]) -> bool {
        // Nodes join without credentials, so all other permissions are granted to everyone.
        let is_guarded = |permission| matches!(permission, &Permission::Backup | &Permission::Load);
        let is_known = caller.is_some_and(|caller| caller.username == "ann");
        !permissions.iter().any(is_guarded) || (is_known && self.0.load(Ordering::Relaxed))
    }

    fn check(&self, _: &Credentials) -> PasswordCheck {
        PasswordCheck::Correct
    }
}

const TIMEOUT: Duration = Duration::from_secs(30);

async fn load(node: Database, caller: Option<Credentials>) -> Result<SqlResponse, RequestError> {
    let upload = node.upload().await?;
    let upload = upload.push(b"CREATE TABLE loaded(a)").await?;
    node.load(
        upload.finish().await?,
        Default::default(),
        None,
        TIMEOUT,
        caller,
    )
    .await
}

async fn back_up(node: Database, caller: Option<Credentials>) -> Result<usize, RequestError> {
    let request = BackupRequest {
        format: BackupFormat::Sql(Vec::new()),
        is_compressed: false,
        is_local: false,
        timeout: TIMEOUT,
        caller,
    };
    let backup = node.backup(request).await?;
    let mut out = Vec::new();
    backup.write_to(&mut out).unwrap();
    Ok(out.len())
}

#[test]
fn leader_authorizes_forwarded_backup_and_load() {
    simulated(|| {
        let permits = Arc::new(AtomicBool::new(true));
        let store: Arc<dyn CredentialStore> = Arc::new(ToggleStore(Arc::clone(&permits)));
        let cluster = InProcessCluster::start(3, 0, |options| {
            options.credential_store = Some(Arc::clone(&store));
            // A busy machine may not schedule a node for a while.
            options.database.election = Some(Duration::from_secs(2));
        });
        let follower = (cluster.wait_leader() + 1) % 3;
        let node = || cluster.node(follower);
        let user = |name: &str| {
            Some(Credentials {
                username: name.to_owned(),
                password: "secret".to_owned(),
            })
        };
        let errors = || {
            let error = |error: RequestError| error.to_string();
            let loaded = cluster.join(cluster.spawn(load(node(), user("bob"))));
            let copied = cluster.join(cluster.spawn(back_up(node(), None)));
            let revoked = cluster.join(cluster.spawn(load(node(), None)));
            (
                loaded.map_err(error).unwrap_err(),
                copied.map_err(error).unwrap_err(),
                revoked.map_err(error).unwrap_err(),
            )
        };
        let expected = (
            "remote load not authorized".to_owned(),
            "remote backup not authorized".to_owned(),
            "remote load not authorized".to_owned(),
        );
        assert_eq!(errors(), expected);
        let loaded = cluster
            .join(cluster.spawn(load(node(), user("ann"))))
            .unwrap();
        assert_eq!(loaded.reply.error, None);
        let copied = cluster
            .join(cluster.spawn(back_up(node(), user("ann"))))
            .unwrap();
        assert!(copied > "CREATE TABLE loaded(a)".len());
        permits.store(false, Ordering::Relaxed);
        let copied = cluster.join(cluster.spawn(back_up(node(), user("ann"))));
        assert_eq!(copied, Err(RequestError::NotPermitted("backup".to_owned())));
        cluster.assert_identical();
    });
}
