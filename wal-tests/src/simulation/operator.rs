//! Runs [`Maintenance`] beside the clients. Queries take no simulated time, so only the read
//! transactions of `transactions` overlap.

use std::sync::Arc;
use std::time::Duration;

use wallaby_replica::Database;
use wallaby_runtime::requests::{LoadOptions, SqlRequest};
use wallaby_sql::{Program, RequestKind};

use super::cluster::Cluster;
use super::threads;
use crate::seed::Random;
use crate::variation::Maintenance;

/// Works until the simulated time reaches `until`. Returns the number of successful requests.
pub(super) async fn work(cluster: Arc<Cluster>, mut random: Random, until: Duration) -> u64 {
    let mut succeeded = 0;
    while threads::elapsed() < until {
        let work = Maintenance::draw(&mut random);
        let run = move |database: Database| async move {
            match work {
                Maintenance::Execute(sql) => {
                    let program = Program::of_sql(RequestKind::Execute, [sql]);
                    database.run(SqlRequest::new(program, TIMEOUT)).await
                }
                Maintenance::Load(script) => {
                    let upload = database.upload().await?.push(script.as_bytes()).await?;
                    database
                        .load(
                            upload.finish().await?,
                            LoadOptions::default(),
                            None,
                            TIMEOUT,
                            None,
                        )
                        .await
                }
            }
        };
        let running = cluster.on_database(random.below(cluster.size()), None, run);
        if let Ok(Some(Ok(response))) = tokio::time::timeout(TIMEOUT * 2, running).await {
            let error = response.reply.errors().next();
            cluster.events.record(&format!("{work:?}: {error:?}"));
            succeeded += u64::from(error.is_none());
        }
        tokio::time::sleep(Duration::from_millis(random.number_below(6000))).await;
    }
    succeeded
}

const TIMEOUT: Duration = Duration::from_secs(3);
