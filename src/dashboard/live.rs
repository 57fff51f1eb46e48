//! A tab's stream of server-sent events: the parts of its page that changed, and its log lines.
//!
//! The tab sends the hashes of the parts that it has in `seen`, so it can resume on any server. With
//! `live=poll` the stream ends after one update, for tabs beyond the browser's connection limit.

use super::pages::{self, Context};
use super::{Dashboard, http, layout, logs};
use ::http::request::Parts;
use ::http::{Response, StatusCode};
use bytes::Bytes;
use futures_util::StreamExt;
use http_body::Frame;
use http_body_util::StreamBody;
use nodectl_base::background;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;

/// At most four updates a second.
const UPDATE_INTERVAL: Duration = Duration::from_millis(250);
/// For data that the feed does not announce. An update without changes serves as the heartbeat.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Sends events to one tab.
pub(super) struct Events(mpsc::Sender<String>);

impl Events {
    pub async fn send(&self, name: &str, data: Value) {
        // The stream's task ends when the tab has gone.
        let _ = self.0.send(format!("event: {name}\ndata: {data}\n\n")).await;
    }
}

pub(super) fn respond(dashboard: Dashboard, request: Parts, context: Context) -> Response<Body> {
    // One event at a time: a slow tab skips updates instead of queueing them.
    let (sender, receiver) = mpsc::channel(1);
    background::spawn(async move {
        let (events, follows) = (Events(sender), context.field("live") != "poll");
        let updates = update(&dashboard, &request, context.clone(), &events, follows);
        let lines = logs::send(&context, &events, follows);
        let both = async {
            if follows {
                tokio::select! {
                    () = updates => {}
                    () = lines => {}
                }
            } else {
                updates.await;
                let _ = tokio::time::timeout(REFRESH_INTERVAL * 5, lines).await;
            }
        };

        tokio::select! {
            () = both => {}
            () = events.0.closed() => {}
            () = dashboard.stopping.cancelled() => {}
        }
    });

    let frames =
        ReceiverStream::new(receiver).map(|text| Ok::<_, tonic::Status>(Frame::data(Bytes::from(text))));
    http::response(StatusCode::OK, "text/event-stream", Body::new(StreamBody::new(frames)))
}

async fn update(
    dashboard: &Dashboard,
    request: &Parts,
    mut context: Context,
    events: &Events,
    follows: bool,
) {
    let mut seen: Vec<String> = context.field("seen").split('.').map(str::to_owned).collect();
    let mut changes = context.feed.snapshot.subscribe();
    loop {
        changes.mark_unchanged();
        context.refresh();
        if context.snapshot.denial.is_some() || dashboard.viewer(request).is_none() {
            return events.send("logout", Value::Null).await;
        }

        let parts = pages::render(&context).await.parts;
        let hashes: Vec<String> = parts.iter().map(layout::hash).collect();
        let changed = parts.into_iter().zip(&hashes).enumerate().map(|(index, (part, hash))| {
            if seen.get(index) == Some(hash) {
                Value::Null
            } else {
                json!({"hash": hash, "html": part.into_string()})
            }
        });
        let changed = Value::Array(changed.collect());
        events.send("parts", changed).await;
        if !follows {
            return;
        }

        seen = hashes;
        tokio::time::sleep(UPDATE_INTERVAL).await;
        let _ = tokio::time::timeout(REFRESH_INTERVAL, changes.changed()).await;
    }
}
