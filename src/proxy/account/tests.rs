//! Enters requests into a ledger at chosen times.

use super::*;
use std::net::Ipv4Addr;

/// A ledger with a clock of whole seconds.
struct Service {
    ledger: Rc<Ledger>,
    start: Instant,
}

impl Service {
    fn new() -> Self {
        Self { ledger: Rc::default(), start: Instant::now() }
    }

    fn at(&self, second: u64) -> Instant {
        self.start + Duration::from_secs(second)
    }

    fn begin(&self, target: &str, began: Instant) -> Entry {
        let request = UpstreamRequest { uri: target.parse().unwrap(), ..UpstreamRequest::default() };
        self.ledger.begin_request(&request, Ipv4Addr::LOCALHOST.into(), began)
    }

    fn serve(&self, target: &str, from: u64, until: u64) {
        self.begin(target, self.at(from)).answered(StatusCode::OK, self.at(until));
    }

    /// The arrivals, the requests with an outcome, the errors, and the waits of over a second.
    fn counts(&self) -> [u64; 4] {
        let Account { arrivals, counted, .. } = self.ledger.snapshot(self.at(1000));
        [arrivals, counted.requests, counted.errors, counted.latency[11..].iter().sum()]
    }
}

#[test]
fn outcome_is_counted_once() {
    let service = Service::new();
    let begin = || service.begin("/", service.at(100));
    begin().answered(StatusCode::NOT_FOUND, service.at(100));
    begin().answered(StatusCode::BAD_REQUEST, service.at(100));
    begin().refused(StatusCode::TOO_MANY_REQUESTS);
    begin().answered(StatusCode::BAD_GATEWAY, service.at(102));
    begin().failed();
    begin().late();
    begin().forget();

    assert_eq!(service.counts(), [7, 6, 3, 1]);
    let account = service.ledger.snapshot(service.start);
    assert_eq!([account.rejected, account.bad_requests, account.abandoned], [3, 2, 0]);
}

#[test]
fn refusals_of_a_route_are_rejections() {
    let service = Service::new();
    for status in [StatusCode::FORBIDDEN, StatusCode::PAYLOAD_TOO_LARGE, StatusCode::PERMANENT_REDIRECT] {
        service.ledger.count_own_response(status, service.start);
    }
    let account = service.ledger.snapshot(service.start);
    assert_eq!([account.rejected, account.bad_requests], [2, 1]);
}

#[test]
fn client_that_leaves_is_an_error_only_if_the_app_kept_it_waiting() {
    let service = Service::new();
    let earlier = service.start - GIVES_UP_AFTER;
    let leave_upload = |is_pending: bool| {
        let delay = Rc::new(ClientDelay::default());
        delay.handle_poll(is_pending, || earlier);
        drop(service.ledger.begin_attempt(Stopwatch::new(earlier, Some(delay), RequestKind::Ordinary)));
    };

    drop(service.begin("/", Instant::now()));
    drop(service.begin("/socket.io/?EIO=4&transport=polling", earlier));
    drop(service.begin("/message-bus/7f3a/poll", earlier));
    leave_upload(true);
    assert_eq!(service.counts(), [4, 0, 0, 0]);

    drop(service.begin("/polls/", earlier));
    leave_upload(false);
    assert_eq!(service.counts(), [6, 2, 2, 2]);
}

#[test]
fn cancelled_grpc_call_is_an_error_only_with_a_deadline() {
    for (header, errors) in [("x-other", 0), ("grpc-timeout", 1)] {
        let service = Service::new();
        let mut request = UpstreamRequest { method: http::Method::POST, ..UpstreamRequest::default() };
        request.headers.insert("content-type", http::HeaderValue::from_static("application/grpc"));
        request.headers.insert(header, http::HeaderValue::from_static("2S"));
        drop(service.ledger.begin_request(
            &request,
            Ipv4Addr::LOCALHOST.into(),
            service.start - GIVES_UP_AFTER,
        ));
        assert_eq!(service.counts()[2], errors);
    }
}

#[test]
fn learned_long_poll_does_not_excuse_a_release() {
    let service = Service::new();
    let stopwatch = Stopwatch::new(service.start, None, RequestKind::LearnedLongPoll);
    assert_eq!(stopwatch.for_attempt(service.start).wait(service.at(6)), Some(Duration::from_secs(6)));
}

#[test]
fn wait_excludes_only_the_delays_of_the_client() {
    let service = Service::new();
    let delay = Rc::new(ClientDelay::default());
    for (second, is_pending) in [(3, true), (5, true), (10, false), (11, true), (20, false)] {
        delay.handle_poll(is_pending, || service.at(second));
    }
    let stopwatch = Stopwatch::new(service.start, Some(delay), RequestKind::Ordinary);
    assert_eq!(stopwatch.wait(service.at(22)), Some(Duration::from_secs(6)));
    assert_eq!(stopwatch.for_attempt(service.at(21)).wait(service.at(22)), Some(Duration::from_secs(1)));
}

#[test]
fn long_poll_is_learned_from_its_first_repetition_and_forgotten_when_it_turns_prompt() {
    let service = Service::new();
    service.serve("/", 1, 1);
    service.serve("/rooms/1/updates?after=1", 0, 25);
    service.serve("/rooms/1/updates?after=2", 25, 50);
    service.serve("/rooms/2/updates", 60, 63);
    assert_eq!(service.counts(), [4, 4, 0, 0]);

    (0..50).for_each(|_| service.serve("/rooms/1/updates", 70, 70));
    service.serve("/rooms/1/updates", 70, 95);
    assert_eq!(service.counts(), [55, 55, 0, 1]);
}

#[test]
fn slow_endpoint_is_not_taken_for_a_long_poll() {
    for (reason, prompt_path, prompt_at, repeated_at) in [
        ("it used to be prompt", "/cart", 11, 30),
        ("the whole app is slow", "/", 0, 30),
        ("its client does not return at once", "/", 11, 35),
    ] {
        let service = Service::new();
        (0..3).for_each(|_| service.serve(prompt_path, prompt_at, prompt_at));
        service.serve("/cart", 10, 30);
        service.serve("/cart", repeated_at, 60);
        assert_eq!(service.counts(), [5, 5, 0, 2], "{reason}");
    }
}

#[test]
fn slow_request_counts_as_waiting_until_it_ends() {
    let waiting = Waiting::default();
    for second in [100, 100, 101, 103] {
        waiting.begin(second);
    }

    waiting.end(100, 105);
    assert_eq!([105, 106, 107, 109].map(|now| waiting.late(now)), [0, 1, 2, 3]);
    waiting.begin(109);
    waiting.end(103, 110);
    assert_eq!([110, 115].map(|now| waiting.late(now)), [2, 3]);

    for (began, now) in [(109, 115), (100, 115), (101, 200)] {
        waiting.end(began, now);
    }
    assert_eq!(waiting.late(300), 0);
}
