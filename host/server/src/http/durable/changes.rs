//! `GET /v1/changes`: the streams below a prefix that have changed since a cursor, as a page or as events.

use std::{ops::Range, sync::Arc, time::Duration};

use axum::{body::Bytes, http::request::Parts, response::Response};
use futures_util::{future::OptionFuture, stream};
use proglog::Offset;
use proglog_engine::catalog::Removal;
use serde::Serialize;
use tokio::{
    select,
    time::{Instant, sleep_until},
};

use super::{
    broadcast::KEEP_ALIVE,
    cursor_text,
    events::{COMMENT, event_response, last_event_id},
    formats::error_event,
    read::LONG_POLL,
};
use crate::{
    Outcome, ServerError,
    access::{Caller, LogName, Right, while_valid},
    http::{Server, access::is_bearer, call::Call, json, json_line, query::Query},
    limits::{
        blocking,
        budget::{BUDGET, Charged},
        tenant,
    },
    log::Cursor,
    streams::{ChangePage, Changed, Follower, readable},
};

const PAGE_MAX: u64 = 1000;
/// The least time between two pages of a follower that is up to date. Changes in between share one page.
const PAUSE_MIN: Duration = Duration::from_millis(20);

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PageJson<'a> {
    changes: Vec<ChangeJson<'a>>,
    cursor: &'a str,
    reset: bool,
    up_to_date: bool,
}

#[derive(Serialize)]
#[serde(untagged, rename_all_fields = "camelCase")]
enum ChangeJson<'a> {
    Present {
        stream: &'a str,
        stream_next_offset: String,
        lowest_offset: Offset,
        revision: String,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        stream_closed: bool,
    },
    Removed {
        stream: &'a str,
        removal: &'static str,
    },
    Unreadable {
        stream: &'a str,
        unreadable: bool,
    },
}

/// The state of one request.
struct Feed {
    server: Arc<Server>,
    caller: Option<Arc<Caller>>,
    names: Arc<[Range<Vec<u8>>]>,
    since: Option<String>,
    count: usize,
    /// Set if the request is live.
    follower: Option<Follower>,
    /// When the last page was found, if that was up to date.
    caught_up: Option<Instant>,
}

pub(in crate::http) async fn changes(call: Call) -> Outcome<Response> {
    let names = ["prefix", "since", "limit", "live", "cursor"];
    let mut query = Query::parse_only(call.head.uri.query().unwrap_or_default(), &names)?;
    if query.take("cursor").is_some() {
        return Err(ServerError::invalid("give the cursor as `since`"));
    }
    let count = match query.number("limit")?.unwrap_or(PAGE_MAX) {
        0 => return Err(ServerError::invalid("limit=0 is invalid; give at least 1")),
        limit => usize::try_from(limit.min(PAGE_MAX)).unwrap_or(1),
    };
    let live = query.take("live");
    if !matches!(live.as_deref(), None | Some("long-poll" | "sse")) {
        let message = "`live` is invalid; give `long-poll` or `sse`";
        return Err(ServerError::invalid(message));
    }
    live.as_ref().map_or(Ok(()), |_| tenant::follow(1))?;
    let prefix = query.take("prefix").unwrap_or_default();
    let (names, streams) = (
        readable(&prefix, call.caller.as_deref()),
        &call.server.streams,
    );
    if let Some(caller) = call.caller.as_ref().filter(|_| names.is_empty()) {
        // An empty feed would make a follower drop all that it has.
        caller.require(Right::Read, LogName::Stream(&format!("{prefix}*")))?;
    }
    let last_id = last_event_id(&call.head.headers)?.map(str::to_owned);
    let since = last_id.or(query.take("since"));
    let follower = live
        .as_ref()
        .map(|_| streams.follow_changes(&names, since.as_deref()));
    let mut feed = Feed {
        follower: OptionFuture::from(follower).await,
        server: Arc::clone(&call.server),
        caller: call.caller.clone(),
        names: names.into(),
        since,
        count,
        caught_up: None,
    };
    let mut page = feed.find().await?;
    if live.as_deref() == Some("sse") {
        return events(feed, &page, &call.head);
    }
    if live.is_some() && is_quiet(&page) {
        let caller = feed.caller.clone();
        match while_valid(caller.as_deref(), feed.next(Instant::now() + LONG_POLL)).await {
            Ok(Some(later)) => page = later,
            // Answer as empty if the token has ended: the client may have a new one for its next request.
            Err(error) if error.status_and_kind().0 != 401 => return Err(error),
            _ => {}
        }
    }
    json(&PageJson::of(&page))
}

/// Sends `first` and each later page as an event. A failure is the last event, except that of an expired bearer token.
fn events(feed: Feed, first: &ChangePage, request: &Parts) -> Outcome<Response> {
    let has_bearer = is_bearer(request);
    let state = Some((feed, Some(event(first)?)));
    let events = stream::unfold(state, move |state| async move {
        let (mut feed, first) = state?;
        let caller = feed.caller.clone();
        let next = match first {
            Some(first) => Ok(first),
            None => {
                let page = feed.next(Instant::now() + KEEP_ALIVE);
                let page = while_valid(caller.as_deref(), page).await;
                page.and_then(|it| it.as_ref().map_or(Ok(COMMENT.into()), event))
            }
        };
        let is_last = next.is_err() || *feed.server.stopping.borrow();
        let bytes = next.unwrap_or_else(|error| match error.status_and_kind() {
            (_, "token_expired") if has_bearer => COMMENT.into(),
            _ => error_event(&error),
        });
        Some((bytes, (!is_last).then_some((feed, None))))
    });
    Ok(event_response(&request.headers, events))
}

fn event(page: &ChangePage) -> Outcome<Bytes> {
    let head = format!("event: changes\nid: {}\ndata:", page.cursor);
    let event = [head.as_bytes(), &json_line(&PageJson::of(page))?, b"\n"].concat();
    let mut memory = None;
    BUDGET
        .responses(event.len())
        .try_grow(&mut memory, event.len())?;
    Ok(Bytes::from_owner(Charged(event, memory)))
}

/// Returns whether a live follower need not hear of this page.
fn is_quiet(page: &ChangePage) -> bool {
    page.streams.is_empty() && page.is_up_to_date && !page.is_reset
}

impl Feed {
    /// Returns the next page at once, and moves the cursor past it.
    async fn find(&mut self) -> Outcome<ChangePage> {
        let streams = Arc::clone(&self.server.streams);
        let (names, since, count) = (Arc::clone(&self.names), self.since.clone(), self.count);
        let asked = self.follower.as_ref().map(|it| it.added);
        let find = move || streams.changes(&names, since.as_deref(), count, asked);
        let mut page = blocking::run(&self.server.feeds, find).await?;
        page.await_removals(&self.server.streams).await;
        self.since = Some(page.cursor.clone());
        self.caught_up = page.is_up_to_date.then(Instant::now);
        Ok(page)
    }

    /// Waits for the next page that has news. At `deadline`, returns a page if the cursor has moved, so that it never
    /// gets too old.
    async fn next(&mut self, deadline: Instant) -> Outcome<Option<ChangePage>> {
        let (mut stopping, since) = (self.server.stopping.clone(), self.since.clone());
        loop {
            let Some(caught_up) = self.caught_up else {
                return self.find().await.map(Some);
            };
            select! {
                biased;
                Ok(_) = stopping.wait_for(|stopping| *stopping) => return Ok(None),
                () = sleep_until(deadline) => break,
                Some(()) = OptionFuture::from(self.follower.as_ref().map(Follower::changed)) => {}
            }
            sleep_until(caught_up + PAUSE_MIN).await;
            let page = self.find().await?;
            if !is_quiet(&page) {
                return Ok(Some(page));
            }
        }
        let page = self.find().await?;
        Ok((!is_quiet(&page) || self.since != since).then_some(page))
    }
}

impl<'a> PageJson<'a> {
    fn of(page: &'a ChangePage) -> Self {
        let change = |(stream, changed): &'a (String, Changed)| match *changed {
            Changed::Present(end) => ChangeJson::Present {
                stream,
                stream_next_offset: cursor_text(Cursor {
                    life: end.life,
                    offset: end.next,
                }),
                lowest_offset: end.lowest,
                revision: format!("{:x}", end.revision),
                stream_closed: end.is_closed,
            },
            Changed::Removed(cause) => ChangeJson::Removed {
                stream,
                removal: match cause {
                    Some(Removal::Deleted) => "deleted",
                    Some(Removal::Expired) => "expired",
                    None => "unknown",
                },
            },
            Changed::Unreadable | Changed::Leaving(_) => ChangeJson::Unreadable {
                stream,
                unreadable: true,
            },
        };
        Self {
            changes: page.streams.iter().map(change).collect(),
            cursor: &page.cursor,
            reset: page.is_reset,
            up_to_date: page.is_up_to_date || page.ends_reset,
        }
    }
}
