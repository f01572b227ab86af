#![allow(clippy::unwrap_used)]
use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::time::Instant;

use axum::routing::{get, post};
use http_body::Frame;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::*;

const SOON: Duration = Duration::from_secs(20);

/// More than the system takes for a reader that pauses.
const LARGE: usize = 8 << 20;
const MEDIUM: usize = 768 << 10;

/// A web port on its own address.
async fn web(limits: Limits) -> (Arc<Port>, SocketAddr) {
    let port = Port::new("HTTPPort", Protocol::Web, limits);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = Router::new()
        .route("/", get(async || "here"))
        .route("/", post(async |body: String| body))
        .route("/medium", get(async || "x".repeat(MEDIUM)))
        .route("/large", get(async || "x".repeat(LARGE)));
    tokio::spawn(port.clone().serve(listener, router, std::future::pending()));
    (port, address)
}

async fn dial(from: u8, to: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, from], 0).into()).unwrap();
    socket.connect(to).await.unwrap()
}

/// Asks for the page. An error means that the connection is closed.
async fn ask(stream: &mut TcpStream) -> io::Result<()> {
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        .await?;
    let mut answer = Vec::new();
    while !answer.ends_with(b"here") {
        let read = tokio::time::timeout(SOON, stream.read_buf(&mut answer));
        if read.await.unwrap()? == 0 {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_caller_that_is_still_sending_gets_its_refusal() {
    let (_port, address) = web(Limits::default()).await;
    let mut stream = dial(2, address).await;
    let head = format!("POST /large HTTP/1.1\r\nHost: x\r\nContent-Length: {LARGE}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.write_all(&vec![0; LARGE]).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 405"), "{answer}");
}

#[tokio::test]
async fn an_early_refusal_says_whether_the_connection_closes() {
    let (_port, address) = web(Limits::default()).await;
    for (rest, closes) in [
        ("Content-Length: 4\r\n\r\nbody", false),
        ("Content-Length: 4\r\n\r\nbo", true),
        ("Content-Length: 4\r\nExpect: 100-continue\r\n\r\n", true),
        ("Transfer-Encoding: chunked\r\n\r\n2\r\nbo\r\n", true),
    ] {
        let mut stream = dial(2, address).await;
        let request = format!("POST /large HTTP/1.1\r\nHost: x\r\n{rest}");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        assert_eq!(head.contains("connection: close"), closes, "{rest:?}");
        if !closes {
            ask(&mut stream).await.unwrap();
        }
    }
}

fn few(connections: usize) -> Limits {
    Limits {
        connections,
        ..Limits::default()
    }
}

#[tokio::test]
async fn a_newcomer_takes_the_place_of_the_idlest_of_the_address_that_has_most() {
    let (port, address) = web(few(4)).await;
    let mut lone = dial(9, address).await;
    ask(&mut lone).await.unwrap();
    let mut leaked = Vec::new();
    for _ in 0..3 {
        let mut stream = dial(2, address).await;
        ask(&mut stream).await.unwrap();
        leaked.push(stream);
        sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(port.shortage(), None);
    ask(&mut leaked[0]).await.unwrap();
    // A new address and an old one: both get a place.
    for from in [3, 2] {
        let mut newcomer = dial(from, address).await;
        ask(&mut newcomer).await.unwrap();
        leaked.push(newcomer);
    }
    ask(&mut lone).await.unwrap();
    let mut open = Vec::new();
    for stream in &mut leaked {
        open.push(ask(stream).await.is_ok());
    }
    assert_eq!(open, [true, false, false, true, true]);
    assert_eq!(port.connections(), 4);
    let shortage = port.shortage().unwrap();
    assert!(shortage.contains("127.0.0.2"), "{shortage}");
    let counted = exposition("x", &[&port]);
    let line = "x_refused_total{port=\"HTTPPort\",reason=\"places\"} 2\n";
    assert!(counted.contains(line), "{counted}");
}

#[tokio::test]
async fn a_slow_download_outlives_connections_that_wait_for_their_next_request() {
    // The second answer fits into the port's buffer: its call ends before its bytes are sent.
    for (path, length) in [("large", LARGE), ("medium", MEDIUM)] {
        let (port, address) = web(few(3)).await;
        port.set_buffer_bytes(2 * MEDIUM);
        let mut download = dial(2, address).await;
        let request = format!("GET /{path} HTTP/1.0\r\n\r\n");
        download.write_all(request.as_bytes()).await.unwrap();
        let mut answer = vec![download.read_u8().await.unwrap()];
        let mut leaked = Vec::new();
        for _ in 0..20 {
            let mut stream = dial(2, address).await;
            ask(&mut stream).await.unwrap();
            leaked.push(stream);
        }
        let read = tokio::time::timeout(SOON, download.read_to_end(&mut answer));
        assert!(read.await.unwrap().unwrap() > length, "{path}");
    }
}

#[tokio::test]
async fn a_connection_that_never_asked_does_not_outlive_one_that_asks() {
    let (_port, address) = web(few(2)).await;
    let _silent = dial(2, address).await;
    let mut asking = dial(2, address).await;
    ask(&mut asking).await.unwrap();
    ask(&mut dial(2, address).await).await.unwrap();
    ask(&mut asking).await.unwrap();
}

#[tokio::test]
async fn what_is_kept_stays_and_is_no_more_than_half() {
    let port = Port::new("RPCPort", Protocol::Grpc, few(4));
    let ends = Ends {
        from: ([10, 0, 0, 1], 1).into(),
        to: NOWHERE,
    };
    let mut slots = Vec::new();
    for _ in 0..4 {
        let slot = port.enter(ends).await.unwrap();
        slot.connection.keep();
        slots.push(slot);
    }
    for _ in 0..2 {
        let newcomer = port.clone();
        let entering = tokio::spawn(async move { newcomer.enter(ends).await });
        // The first two connections are kept.
        let gone = slots.remove(2);
        tokio::time::timeout(SOON, gone.connection.given_up())
            .await
            .unwrap();
        drop(gone);
        slots.push(entering.await.unwrap().unwrap());
    }
    assert!(!slots[0].connection.is_lost() && !slots[1].connection.is_lost());
}

#[tokio::test]
async fn who_says_nothing_goes_and_who_has_spoken_may_stay() {
    let limits = Limits {
        greeting: Duration::from_millis(50),
        ..Limits::default()
    };
    let (_, address) = web(limits).await;
    let mut honest = dial(2, address).await;
    ask(&mut honest).await.unwrap();
    let mut silent = dial(2, address).await;
    let mut answer = Vec::new();
    let closed = tokio::time::timeout(SOON, silent.read_to_end(&mut answer));
    assert_eq!(closed.await.unwrap().unwrap(), 0);
    sleep(Duration::from_millis(100)).await;
    ask(&mut honest).await.unwrap();
}

#[tokio::test]
async fn a_body_that_stops_is_given_up() {
    let limits = Limits {
        body: Duration::from_millis(50),
        ..Limits::default()
    };
    let (port, address) = web(limits).await;
    let mut stream = dial(2, address).await;
    let half = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\nhalf";
    stream.write_all(half).await.unwrap();
    let mut answer = Vec::new();
    let read = tokio::time::timeout(SOON, stream.read_to_end(&mut answer));
    read.await.unwrap().unwrap();
    let answer = String::from_utf8(answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 400"), "{answer}");
    assert!(exposition("x", &[&port]).contains("reason=\"body\"} 1\n"));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_silent_connection_over_http_1_is_probed() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let mut caller = dial(2, listener.local_addr().unwrap()).await;
    let (stream, from) = listener.accept().await.unwrap();
    let socket = socket2::SockRef::from(&stream).try_clone().unwrap();
    let port = Port::new("HTTPPort", Protocol::Web, Limits::default());
    let slot = port.enter(Ends { from, to: NOWHERE }).await.unwrap();
    let routers = Router::new().route("/", get(async || "here")).into();
    let (_close, closing) = watch::channel(());
    spawn_connection(Box::new(stream), slot, &routers, &closing);
    ask(&mut caller).await.unwrap();
    assert!(socket.keepalive().unwrap());
    assert_eq!(socket.tcp_keepalive_time().unwrap(), PROBE_PAUSE);
}

/// `curl` that was stopped with Ctrl-Z goes on where it was. One that never reads frees its memory.
#[tokio::test]
async fn a_reader_may_pause_but_not_for_ever() {
    let ask = async |limits| {
        let (port, address) = web(limits).await;
        let mut stream = dial(2, address).await;
        let request = b"GET /large HTTP/1.0\r\n\r\n";
        stream.write_all(request).await.unwrap();
        (port, stream)
    };
    let (_, mut pausing) = ask(Limits::default()).await;
    let short = Limits {
        reading_pause: Duration::from_secs(1),
        ..Limits::default()
    };
    let (port, _silent) = ask(short).await;
    sleep(UNACKNOWLEDGED * 2).await;
    assert_eq!(port.connections(), 0);
    let mut answer = Vec::new();
    let read = tokio::time::timeout(SOON, pausing.read_to_end(&mut answer));
    assert!(read.await.unwrap().unwrap() > LARGE);
}

/// A body that arrives in these parts, and then stops for ever or ends.
struct Parts(VecDeque<Bytes>, bool);

impl Body for Parts {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match self.0.pop_front() {
            Some(part) => Poll::Ready(Some(Ok(Frame::data(part)))),
            None if self.1 => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}

async fn grpc_call(limits: Limits) -> Arc<Call> {
    let port = Port::new("RPCPort", Protocol::Grpc, limits);
    let (from, to) = (NOWHERE, NOWHERE);
    let slot = port.enter(Ends { from, to }).await.unwrap();
    let call = Call::begin(slot.connection.clone());
    // Keep the connection open.
    std::mem::forget(slot);
    call
}

fn message(length: usize) -> Vec<u8> {
    let mut message = vec![0];
    message.extend(u32::try_from(length).unwrap().to_be_bytes());
    message.extend((0..length).map(|byte| byte as u8));
    message
}

/// All frames of a body, until it waits or ends.
async fn frames(body: &mut RequestBody<Parts>) -> Vec<Bytes> {
    let mut frames = Vec::new();
    loop {
        let next = std::future::poll_fn(|cx| match Pin::new(&mut *body).poll_frame(cx) {
            Poll::Pending => Poll::Ready(None),
            Poll::Ready(frame) => Poll::Ready(frame),
        });
        match next.await {
            Some(frame) => frames.push(frame.unwrap().into_data().unwrap()),
            None => return frames,
        }
    }
}

#[tokio::test]
async fn messages_come_whole_and_in_order_however_they_were_cut() {
    let sent: Vec<u8> = [0, 3, 70_000, 1, 0, 5_000, 20]
        .into_iter()
        .flat_map(message)
        .collect();
    let call = grpc_call(Limits::default()).await;
    let before = call.connection.is_holding();
    for size in [1, 2, 4, 5, 7, 1000, 16_384, sent.len()] {
        let parts = sent.chunks(size).map(Bytes::copy_from_slice).collect();
        let mut body = RequestBody::new(Parts(parts, true), call.clone(), true);
        assert!(frames(&mut body).await.concat() == sent, "parts of {size}");
        assert_eq!(call.connection.is_holding(), before);
    }
}

#[tokio::test]
async fn nothing_of_a_message_is_given_on_before_it_is_whole() {
    let call = grpc_call(Limits::default()).await;
    let before = call.connection.is_holding();
    let sent = [message(10), message(1 << 20)].concat();
    let cut = sent[..sent.len() - 1].chunks(16_384);
    let parts: VecDeque<_> = cut.map(Bytes::copy_from_slice).collect();
    let mut body = RequestBody::new(Parts(parts, false), call.clone(), true);
    assert!(frames(&mut body).await.concat() == message(10));
    assert_eq!(
        call.connection.is_holding() - before,
        5 + (1 << 20) - 1,
        "what has come is counted, and not what was announced"
    );
    body.close_after(sent[sent.len() - 1..].to_vec());
    assert!(frames(&mut body).await.concat() == message(1 << 20));
    assert_eq!(call.connection.is_holding(), before);
    // The decoder refuses a message that is too large, by its announced length.
    let parts = VecDeque::from([Bytes::from(vec![0, 0x7f, 0, 0, 0, 1])]);
    let mut body = RequestBody::new(Parts(parts, false), call.clone(), true);
    assert_eq!(frames(&mut body).await.concat(), [0, 0x7f, 0, 0, 0, 1]);
}

#[tokio::test]
async fn short_parts_of_a_plain_body_are_joined() {
    let (call, sent) = (grpc_call(Limits::default()).await, message(100_000));
    let before = call.connection.is_holding();
    for (size, count) in [
        (1, 13),
        (1448, 12),
        (7000, 10),
        (60_000, 2),
        (sent.len(), 1),
    ] {
        let parts = sent.chunks(size).map(Bytes::copy_from_slice).collect();
        let mut body = RequestBody::new(Parts(parts, true), call.clone(), false);
        let frames = frames(&mut body).await;
        assert!(frames.concat() == sent, "parts of {size}");
        assert_eq!(frames.len(), count, "parts of {size}");
        assert_eq!(call.connection.is_holding(), before);
    }
}

impl RequestBody<Parts> {
    fn close_after(&mut self, last: Vec<u8>) {
        *self.parts() = Parts(VecDeque::from([last.into()]), true);
    }
}

#[tokio::test]
async fn who_holds_too_much_is_closed_and_the_idlest_first() {
    let limits = Limits {
        held_bytes: 1 << 20,
        ..few(9)
    };
    let port = Port::new("RPCPort", Protocol::Grpc, limits);
    let mut slots = Vec::new();
    for from in [1, 1, 1, 2] {
        let from = ([10, 0, 0, from], 1).into();
        slots.push(port.enter(Ends { from, to: NOWHERE }).await.unwrap());
        sleep(Duration::from_millis(5)).await;
    }
    let lost = |slots: &[Slot]| -> Vec<bool> {
        let connections = slots.iter().map(|slot| &slot.connection);
        connections.map(|connection| connection.is_lost()).collect()
    };
    // The first connection holds no bytes.
    slots[3].connection.hold(500_000);
    slots[1].connection.hold(300_000);
    assert_eq!(lost(&slots), [false; 4]);
    slots[2].connection.hold(300_000);
    assert_eq!(lost(&slots), [false, true, false, false]);
    slots[2].connection.hold(300_000);
    assert_eq!(lost(&slots), [false, true, true, false]);
    let begun = Instant::now();
    slots[1].connection.given_up().await;
    assert!(begun.elapsed() < SOON);
}

/// Two connections of one address, on a port that has room for `held_bytes`.
async fn neighbours(held_bytes: usize) -> (Slot, Slot) {
    let limits = Limits {
        held_bytes,
        ..few(2)
    };
    let port = Port::new("RPCPort", Protocol::Grpc, limits);
    let (from, to) = (NOWHERE, NOWHERE);
    let enter = async || port.enter(Ends { from, to }).await.unwrap();
    (enter().await, enter().await)
}

#[tokio::test]
async fn a_caller_that_has_waited_for_its_answer_is_not_closed_for_that() {
    for is_on_a_stream in [false, true] {
        let (waiting, stalled) = neighbours(1_000_000).await;
        let call = Call::begin(waiting.connection.clone());
        // The port measures time in milliseconds.
        sleep(Duration::from_millis(200)).await;
        stalled.connection.note_use();
        stalled.connection.hold(600_000);
        let reader = Reader::of(&http::HeaderMap::new());
        sleep(Duration::from_millis(5)).await;
        if is_on_a_stream {
            call.hold(10).resize(500_000);
        } else {
            let mut answer = AnswerBody::new(vec![0; 500_000].into(), call, reader);
            std::future::poll_fn(|cx| Pin::new(&mut answer).poll_frame(cx)).await;
        }
        assert!(stalled.connection.is_lost() && !waiting.connection.is_lost());
    }
}

#[tokio::test]
async fn a_large_transfer_outlives_a_small_one_that_stands_still() {
    let (small, large) = neighbours(1 << 30).await;
    small.connection.hold(20_000);
    sleep(Duration::from_secs(1)).await;
    large.connection.note_use();
    large.connection.hold(1 << 30);
    assert!(small.connection.is_lost() && !large.connection.is_lost());
}

#[tokio::test]
async fn a_connection_that_holds_little_is_not_closed_for_one_that_holds_much() {
    let (small, large) = neighbours(1 << 30).await;
    small.connection.hold(20_000);
    large.connection.hold((1 << 30) + 1);
    assert!(large.connection.is_lost() && !small.connection.is_lost());
}

#[tokio::test]
async fn a_long_upload_is_not_closed_before_an_idle_connection() {
    let port = Port::new("HTTPPort", Protocol::Web, few(2));
    let (from, to) = (NOWHERE, NOWHERE);
    let busy = port.enter(Ends { from, to }).await.unwrap();
    let parts = Parts(VecDeque::from([vec![0; 1 << 20].into()]), false);
    let mut body = RequestBody::new(parts, Call::begin(busy.connection.clone()), false);
    let idle = port.enter(Ends { from, to }).await.unwrap();
    // The port measures time in milliseconds.
    sleep(Duration::from_millis(5)).await;
    frames(&mut body).await;
    tokio::spawn(async move { port.enter(Ends { from, to }).await });
    tokio::select! {
        _ = busy.connection.given_up() => panic!("the upload was closed"),
        _ = idle.connection.given_up() => {}
        () = sleep(SOON) => panic!("none was closed"),
    }
}

#[tokio::test]
async fn more_open_files_are_advised_only_if_they_would_help() {
    for (wanted, files, helps) in [(1, 9, false), (9, 1, true)] {
        let (port, address) = web(Limits::with_connections(wanted, files)).await;
        let mut first = dial(2, address).await;
        ask(&mut first).await.unwrap();
        ask(&mut dial(2, address).await).await.unwrap();
        let advice = port.shortage().unwrap();
        assert_eq!(advice.contains("ulimit"), helps, "{advice}");
    }
}

/// A port with so many turns for transfers, which a caller soon loses if it stalls. `/slow` reads its body and then never ends, like a
/// node whose disk hangs. `/medium` fits into the buffer of its connection. The receiver hears when a transfer has got its turn.
async fn with_turns(
    count: usize,
    wait_max: Duration,
) -> (Arc<Port>, SocketAddr, UnboundedReceiver<()>) {
    let turns = Transfers::new(count, wait_max, Duration::from_millis(200));
    let turns: &Transfers = Box::leak(Box::new(turns));
    let (begun, has_begun) = unbounded_channel();
    let transfer = async move |request: axum::extract::Request| {
        let call = request.extensions().get().unwrap();
        if !turns.wait_for_turn(call).await {
            return "refused".to_owned();
        }
        let (_call, path) = (call.clone(), request.uri().path().to_owned());
        let _ = begun.send(());
        let _ = axum::body::to_bytes(request.into_body(), LARGE).await;
        match &*path {
            "/slow" => std::future::pending().await,
            "/medium" => "x".repeat(MEDIUM),
            _ => "x".repeat(LARGE),
        }
    };
    let port = Port::new("S3", Protocol::Web, Limits::default());
    port.set_buffer_bytes(2 * MEDIUM);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let (address, router) = (
        listener.local_addr().unwrap(),
        Router::new().fallback(transfer),
    );
    tokio::spawn(port.clone().serve(listener, router, std::future::pending()));
    (port, address, has_begun)
}

const GET_LARGE: &str = "GET /large HTTP/1.0\r\n\r\n";
const PUT_SLOW: &str = "PUT /slow HTTP/1.0\r\nContent-Length: 1\r\n\r\n";

async fn begin_request(from: u8, to: SocketAddr, request: &str) -> TcpStream {
    let mut stream = dial(from, to).await;
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

async fn answer_of(mut stream: TcpStream) -> String {
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn a_transfer_whose_caller_stalls_gives_its_turn_to_one_that_waits() {
    for stalling in [GET_LARGE, "GET /medium HTTP/1.0\r\n\r\n", PUT_SLOW] {
        let (port, address, mut has_begun) = with_turns(1, SOON).await;
        let _first = begin_request(2, address, stalling).await;
        has_begun.recv().await;
        let next = begin_request(2, address, GET_LARGE).await;
        assert!(answer_of(next).await.len() > LARGE, "{stalling}");
        let counted = exposition("x", &[&port]);
        assert!(counted.contains("\"stalled\"} 1\n"), "{stalling}");
    }
}

#[tokio::test]
async fn a_caller_with_all_turns_keeps_them_and_locks_out_only_its_own_address() {
    let (port, address, mut has_begun) = with_turns(8, Duration::from_secs(2)).await;
    let mut waiting_for_the_node = Vec::new();
    for _ in 0..8 {
        let mut upload = begin_request(2, address, PUT_SLOW).await;
        has_begun.recv().await;
        upload.write_all(b"x").await.unwrap();
        waiting_for_the_node.push(upload);
    }
    let same = begin_request(2, address, GET_LARGE).await;
    assert!(answer_of(same).await.ends_with("refused"));
    assert!(port.shortage().unwrap().contains("fewer files"));
    let other = begin_request(3, address, GET_LARGE).await;
    assert!(answer_of(other).await.len() > LARGE);
}

#[tokio::test]
async fn a_full_port_closes_idle_connections_then_calls_that_wait_and_then_transfers() {
    static ONE_TURN: Transfers = Transfers::new(1, Duration::from_secs(3), SOON);
    let (port, from, to) = (Port::new("S3", Protocol::Web, few(3)), NOWHERE, NOWHERE);
    let enter = async || port.enter(Ends { from, to }).await.unwrap();
    let slots = [enter().await, enter().await, enter().await];
    let [running, waiting, _] = slots.each_ref().map(|it| it.connection.clone());
    let (running, waiting) = (Call::begin(running), Call::begin(waiting));
    assert!(ONE_TURN.wait_for_turn(&running).await);
    assert!(!ONE_TURN.wait_for_turn(&waiting).await);
    for lost in [[false, false, true], [false, true, true]] {
        port.handle_accept_error(&rustix::io::Errno::MFILE.into());
        assert_eq!(slots.each_ref().map(|it| it.connection.is_lost()), lost);
    }
}
