//! Handler for `/events`: JSON pages, or server-sent events that resume by log index.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, header};
use axum::response::sse::{Event as SseEvent, KeepAlive, Sse};
use axum::response::{IntoResponse as _, Response};
use futures_util::{Stream, StreamExt as _, stream};
use novacron_api::event::EventPage;
use novacron_api::{INDEX_HEADER, ProblemCode};
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::event::{Event, EventScope, EventsEvicted};
use novacron_controlplane_core::resources::identity::access::Principal;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::{LogIndex, Name};
use tokio::sync::watch;

use super::view;
use crate::api::auth::caller::Caller;
use crate::api::auth::limits::RequestPermit;
use crate::api::auth::revocation::revoked_unless;
use crate::api::http::extract::bad_header;
use crate::api::http::{ApiError, ApiResponse, ShutdownSignal};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::clock::Clock;

pub(super) fn group() -> RouteGroup {
    RouteGroup::new("events", AccessKind::Events).with(routes![read])
}

/// Keep-alive interval of an idle event stream, below the idle timeout of common proxies.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Number of events that a server-sent event stream fetches from the event log at a time.
const BATCH: usize = 256;

/// List or stream events.
///
/// With `Accept: text/event-stream` the response is an endless stream. Each event's `id` is its log
/// index; resume with `Last-Event-ID` or `after`. Otherwise the response is a page that starts
/// after `after`, or holds the newest events. Requesting expired events returns 410. Audit events
/// are retained separately, so a busy cluster does not evict them.
///
/// A stream's `X-Novacron-Index` header is the position to resume from until the first event
/// arrives. Positions are valid on every member.
#[utoipa::path(get, path = "/api/v1/events",
    params(
        ("after" = Option<u64>, Query, description = "Events of log entries after this index"),
        ("limit" = Option<u32>, Query,
            description = "Page size, 1 to 1000; the events of one log entry are never split"),
        ("audit" = Option<bool>, Query, description = "Return only audit events (user actions)"),
        ("all_projects" = Option<bool>, Query, description = "Include all readable projects"),
        ("object_id" = Option<String>, Query, description = "Only events of this object"),
        ("Last-Event-ID" = Option<u64>, Header, description = "As `after`, for streams"),
    ),
    responses((status = 200, description = "A page or a stream of events",
        content((EventPage = "application/json"), (String = "text/event-stream")))))]
async fn read(
    mut ctx: RequestContext,
    headers: HeaderMap,
    stopping: ShutdownSignal,
) -> Result<Response, ApiError> {
    let after: Option<LogIndex> = ctx.params.one("after")?;
    let limit = ctx.params.limit()?;
    let scope = if ctx.params.flag("audit")? { EventScope::Audit } else { EventScope::Everything };
    let project = (!ctx.params.flag("all_projects")?).then(|| ctx.project().clone());
    let object_id = ctx.params.text("object_id")?;
    let filter = EventFilter { reader: Arc::clone(&ctx.caller.principal), project, object_id };
    let read = ctx.read().await?;
    if wants_stream(&headers) {
        let after = last_event_id(&headers)?.or(after).unwrap_or_else(|| read.state.applied());
        // Fail now if some of the requested events have already been evicted from the event log.
        // Once streaming starts, it is too late to send an HTTP error status.
        drop(read.state.events().after(scope, after).map_err(events_expired)?);
        // A stream of all projects needs no permission, because each event is checked.
        let spans_projects = filter.project.is_none();
        let allowed = move |state: &State, caller: &Caller| {
            spans_projects
                || caller.may(state, Verb::Read, AccessKind::Events, Some(&caller.project))
                || state
                    .permissions_in_any_site(&caller.principal)
                    .contains(Verb::Read, AccessKind::Events)
        };
        let revoked =
            revoked_unless(ctx.api.cluster.clone(), ctx.api.clock, ctx.caller.clone(), allowed);
        let follower = EventStream {
            states: ctx.api.cluster.watch(),
            stopping,
            clock: ctx.api.clock,
            filter,
            scope,
            after,
            ready: VecDeque::new(),
            _permit: ctx.api.limits.admit_stream(ctx.caller.user)?,
        };
        let alive = KeepAlive::new().interval(KEEP_ALIVE);
        let events = follower.into_stream().take_until(revoked);
        let start = [(INDEX_HEADER, after.to_string())];
        return Ok((start, Sse::new(events).keep_alive(alive)).into_response());
    }
    let page = page(&read.state, scope, after, limit, |it| filter.accepts(&read.state, it))?;
    Ok(ApiResponse::ok(&page).read_from(&read).into_response())
}

/// Selects the events that a request asks for and its user may see.
struct EventFilter {
    reader: Arc<Principal>,
    /// The only project whose events to include, besides those of the cluster.
    project: Option<Name>,
    /// Id of the only object whose events to include.
    object_id: Option<String>,
}

impl EventFilter {
    fn accepts(&self, state: &State, event: &Event) -> bool {
        (self.project.is_none() || event.project.is_none() || event.project == self.project)
            && (self.object_id.is_none() || event.object.map(|id| id.to_string()) == self.object_id)
            && state.shows_event(&self.reader, event)
    }
}

fn wants_stream(headers: &HeaderMap) -> bool {
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    accept.is_some_and(|accept| accept.contains("text/event-stream"))
}

fn last_event_id(headers: &HeaderMap) -> Result<Option<LogIndex>, ApiError> {
    let Some(value) = headers.get("last-event-id") else { return Ok(None) };
    let index = value.to_str().ok().and_then(|text| text.parse().ok());
    index.map(Some).ok_or_else(|| bad_header("Last-Event-ID", "must be the id of an event"))
}

fn events_expired(error: EventsEvicted) -> ApiError {
    let mut failure = ApiError::new(ProblemCode::EventsExpired, error.to_string());
    failure.problem.resume_after = Some(error.evicted);
    failure.hint(format!("read the current state, then resume after {}", error.evicted))
}

fn page(
    state: &State,
    scope: EventScope,
    after: Option<LogIndex>,
    limit: usize,
    accepts: impl Fn(&Event) -> bool,
) -> Result<EventPage, ApiError> {
    let log = state.events();
    // If the client gave no start position (`after`), start `limit` events before the end of the
    // event log. The start is rounded down to a whole Raft log entry, so more than `limit` events
    // may follow. Return all of them, or the newest events could be cut off.
    let (after, limit) = match after {
        Some(after) => (after, limit),
        None => (log.before_newest_matching(scope, limit, &accepts), usize::MAX),
    };
    let mut events =
        log.after(scope, after).map_err(events_expired)?.filter(|it| accepts(it)).peekable();
    let taken = take_whole_entries(&mut events, limit);
    let more = events.peek().is_some();
    // The last page also moves past hidden events, so that their eviction cannot expire the cursor.
    let end = after.max(log.newest(scope));
    Ok(EventPage {
        resume_after: taken.last().filter(|_| more).map_or(end, |event| event.index),
        more,
        items: taken.into_iter().map(|event| view::event(state, event)).collect(),
    })
}

/// Takes up to `limit` events, or more if needed to avoid splitting the events of one Raft log
/// entry.
fn take_whole_entries<'a>(
    events: &mut std::iter::Peekable<impl Iterator<Item = &'a Event>>,
    limit: usize,
) -> Vec<&'a Event> {
    let mut taken: Vec<&Event> = Vec::new();
    while let Some(next) = events.peek() {
        let last = taken.last().map(|event| event.index);
        if taken.len() >= limit && last != Some(next.index) {
            break;
        }
        taken.extend(events.next());
    }
    taken
}

/// One client's stream of cluster events. Tracks the client's position, and holds no copy of the
/// cluster state while waiting for new events.
struct EventStream {
    states: watch::Receiver<Arc<State>>,
    stopping: ShutdownSignal,
    clock: Clock,
    scope: EventScope,
    filter: EventFilter,
    /// Index of the last Raft log entry whose events have been sent to the client or queued in
    /// `ready`.
    after: LogIndex,
    ready: VecDeque<SseEvent>,
    _permit: RequestPermit,
}

impl EventStream {
    fn into_stream(self) -> impl Stream<Item = Result<SseEvent, Infallible>> {
        stream::unfold(self, |mut follower| async move {
            let event = follower.next().await?;
            Some((Ok(event), follower))
        })
    }

    /// Queues the next batch of events, or moves to the end of the log if none is visible.
    fn fetch(&mut self, state: &State) -> Result<(), EventsEvicted> {
        let (log, filter) = (state.events(), &self.filter);
        let events = log.after(self.scope, self.after)?.filter(|it| filter.accepts(state, it));
        let taken = take_whole_entries(&mut events.peekable(), BATCH);
        let end = self.after.max(log.newest(self.scope));
        self.after = taken.last().map_or(end, |event| event.index);
        self.ready = sse_events(state, &taken);
        Ok(())
    }

    /// Returns the next event. The stream ends when the member stops or the
    /// client falls behind the retained events. The client learns the cause when it reconnects.
    async fn next(&mut self) -> Option<SseEvent> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Some(event);
            }
            let state = self.states.borrow_and_update().clone();
            // `revoked_unless` polls, so it alone would let events from after a revocation pass.
            state.principal(self.filter.reader.credential, self.clock.timestamp()).ok()?;
            self.fetch(&state).ok()?;
            if !self.ready.is_empty() {
                continue;
            }
            drop(state);
            tokio::select! {
                changed = self.states.changed() => changed.ok()?,
                () = self.stopping.cancelled() => return None,
            }
        }
    }
}

/// Encodes server-sent events. Only the last event of each Raft log entry carries an SSE id, so a
/// client that disconnects partway through an entry's events receives all of them again.
fn sse_events(state: &State, events: &[&Event]) -> VecDeque<SseEvent> {
    let ends_entry =
        |at: usize| events.get(at + 1).is_none_or(|next| next.index != events[at].index);
    let sse = |(at, event): (usize, &&Event)| {
        let data = serde_json::to_string(&view::event(state, event))
            .expect("events always serialize to JSON");
        let sse = SseEvent::default().event(event.kind.to_string()).data(data);
        if ends_entry(at) { sse.id(event.index.to_string()) } else { sse }
    };
    events.iter().enumerate().map(sse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_controlplane_core::command::NewUser;
    use novacron_controlplane_core::command::{Actor, ClusterCommand, Command, Envelope, Manifest};
    use novacron_controlplane_core::resources::member::MemberSpec;
    use novacron_protocol::limits::EVENTS_RETAINED;
    use novacron_protocol::wire::join::MemberAddresses;
    use novacron_protocol::{ClusterId, Digest, MemberId, Timestamp, UserId};
    use uuid::Uuid;

    /// Builds a state in which log entry 1 emits two events and each later entry emits one.
    fn state(entries: u64) -> State {
        let address = || "127.0.0.1:1".parse().unwrap();
        let member = Manifest::new(
            MemberId(1),
            "one".parse().unwrap(),
            MemberSpec {
                addresses: MemberAddresses { cluster: address(), api: address() },
                key: Digest([1; 32]),
            },
        );
        let admin = NewUser {
            id: UserId::from_uuid(Uuid::from_u128(1)),
            name: "admin".parse().unwrap(),
            secret: Digest([2; 32]),
        };
        let cluster = ClusterId::from_uuid(Uuid::from_u128(2));
        let first: Command =
            ClusterCommand::Initialise { cluster, name: "c".parse().unwrap(), member, admin }
                .into();
        let rejection: Command =
            ClusterCommand::RecordRejection { request: "login".to_owned(), reason: "x".to_owned() }
                .into();
        let mut state = State::default();
        for index in 1..=entries {
            let command = if index == 1 { first.clone() } else { rejection.clone() };
            let envelope = Envelope::from_actor(Timestamp(index), Actor::System, command);
            state.apply(LogIndex(index), &envelope).unwrap();
        }
        state
    }

    fn page(
        state: &State,
        scope: EventScope,
        after: Option<LogIndex>,
        limit: usize,
    ) -> Result<EventPage, ApiError> {
        super::page(state, scope, after, limit, |_| true)
    }

    fn indexes(page: &EventPage) -> Vec<u64> {
        page.items.iter().map(|event| event.index.0).collect()
    }

    #[test]
    fn a_page_never_ends_inside_an_entry() {
        let state = state(4);
        let first = page(&state, EventScope::Everything, Some(LogIndex(0)), 1).unwrap();
        assert_eq!((indexes(&first), first.more), (vec![1, 1], true));
        let rest = page(&state, EventScope::Everything, Some(first.resume_after), 10).unwrap();
        assert_eq!((indexes(&rest), rest.more), (vec![2, 3, 4], false));
        let end = page(&state, EventScope::Everything, Some(rest.resume_after), 10).unwrap();
        assert_eq!((indexes(&end), end.resume_after), (vec![], LogIndex(4)));
    }

    #[test]
    fn default_page_has_the_newest_events() {
        let state = state(5);
        assert_eq!(indexes(&page(&state, EventScope::Everything, None, 2).unwrap()), [4, 5]);
        assert_eq!(
            indexes(&page(&state, EventScope::Everything, None, 5).unwrap()),
            [1, 1, 2, 3, 4, 5]
        );
        assert_eq!(
            indexes(&page(&state, EventScope::Everything, None, 100).unwrap()),
            [1, 1, 2, 3, 4, 5]
        );
    }

    #[test]
    fn the_newest_entry_is_never_cut_off() {
        assert_eq!(indexes(&page(&state(1), EventScope::Everything, None, 1).unwrap()), [1, 1]);
    }

    #[test]
    fn expired_events_return_410_with_a_resume_index() {
        let state = state(EVENTS_RETAINED as u64 + 10);
        let problem =
            page(&state, EventScope::Everything, Some(LogIndex(1)), 5).unwrap_err().problem;
        assert_eq!((problem.status, problem.code.as_str()), (410, "events-expired"));
        let resume = problem.resume_after.unwrap();
        assert_eq!(
            page(&state, EventScope::Everything, Some(resume), 1).unwrap().items[0].index,
            resume.next()
        );
        assert_eq!(
            page(&state, EventScope::Everything, None, EVENTS_RETAINED).unwrap().items.len(),
            EVENTS_RETAINED
        );
    }

    #[test]
    fn only_the_last_event_of_an_entry_carries_its_index() {
        let state = state(3);
        let events: Vec<&Event> = state.events().iter().collect();
        let sent = sse_events(&state, &events);
        let with_id = |event: &SseEvent| format!("{event:?}").contains("id: ");
        assert_eq!(sent.iter().map(with_id).collect::<Vec<_>>(), [false, true, true, true]);
    }
}
