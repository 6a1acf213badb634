//! Has the leader load an upload.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::routing::{NoLeaderPolicy, route_to_leader};
use crate::forwarding::messages::{ForwardedRequest, Operation};
use crate::forwarding::request_key::RequestKey;
use crate::forwarding::router::Route;
use crate::slot::Slot;
use runtime::auth::Credentials;
use runtime::idempotency_key::IdempotencyKey;
use runtime::requests::{LoadOptions, RequestError, SqlResponse};
use sql::Reply;
use store::upload::{Content, Upload};
use store::write::served;

pub(super) async fn load(
    slot: &Slot,
    upload: Upload,
    options: LoadOptions,
    key: Option<IdempotencyKey>,
    timeout: Duration,
    caller: Option<Credentials>,
) -> Result<SqlResponse, RequestError> {
    if upload.content()? == Content::Empty {
        if options.replace == Some(true) || !options.tables.is_empty() {
            return Err(RequestError::InvalidInput(
                "the request body is empty".to_owned(),
            ));
        }
        let replica = slot.replica()?;
        return Ok(served(
            Reply::default(),
            None,
            &replica.group.consensus.member().http_addr,
        ));
    }
    let upload = &Arc::new(upload);
    let caller = &caller;
    let options = &options;
    let deadline = Instant::now() + timeout;
    let policy = if key.is_some() {
        NoLeaderPolicy::Wait
    } else {
        NoLeaderPolicy::Reject
    };
    let key = &RequestKey::new(key);
    route_to_leader(
        slot,
        deadline,
        policy,
        key,
        |replica, route, _| async move {
            match route {
                Route::Local => {
                    replica
                        .loads
                        .load_as_leader(upload, options, key.known(), timeout)
                        .await
                }
                Route::Remote { node, addr } => {
                    let bytes = upload.bytes();
                    let key = Some(key.get_or_generate(&replica.router.keys));
                    let work = Operation::Load {
                        bytes,
                        options: options.clone(),
                        key,
                    };
                    let request = ForwardedRequest::new(work, timeout, caller.clone());
                    let served = replica
                        .loads
                        .send_load(node, &addr, upload, &request)
                        .await?
                        .into_sql_response()?;
                    Ok(SqlResponse {
                        served_by: addr,
                        ..served
                    })
                }
            }
        },
    )
    .await
}
