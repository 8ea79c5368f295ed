//! [`Exchange`]: what a client and an application send, and when. [`Generator`] draws them at random.

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

use super::manual::Manual;

pub type Fields = Vec<(String, String)>;

/// The size from which a sidecar streams a body.
const BUFFERED: usize = 2 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    Http10,
    Http11,
    Http2,
    Grpc,
    Upgrade,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Framing {
    NoBody,
    Length,
    Chunks,
    /// In HTTP/1, the body ends with its connection.
    UntilClose,
}

/// A point in an exchange.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// After the first part of the request's body.
    Request,
    /// Between the request and the response.
    Head,
    /// After the first part of the response's body.
    Response,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Timing {
    Plain,
    /// The application responds without reading the request's body, and closes.
    Early,
    /// The sender pauses.
    Pause(Step),
    /// The client pauses before it reads the response's body.
    SlowReader,
    /// The client reads the response's body only after the test has released it.
    StopsReading,
    ClientLeaves(Step),
    AppLeaves(Step),
    /// The sender waits until the test has caused an event.
    Waits(Step),
}

/// The way in which one end leaves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Leaving {
    /// A close, or a reset with the code CANCEL.
    Close,
    /// A TCP reset, or the code INTERNAL_ERROR.
    Reset,
    /// A client's half-close, or the code NO_ERROR.
    Softly,
}

#[derive(Clone)]
pub struct Message {
    pub headers: Fields,
    pub framing: Framing,
    /// The body's chunks. There are none, or at least two.
    pub parts: Vec<Bytes>,
    pub trailers: Fields,
    /// Whether an empty frame ends the body in HTTP/2.
    pub has_empty_frame: bool,
}

impl Message {
    pub fn length(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    fn add(&mut self, name: &str, value: &str) {
        self.headers.push((name.to_owned(), value.to_owned()));
    }

    fn add_all(&mut self, headers: [(&str, &str); 2]) {
        headers.into_iter().for_each(|(name, value)| self.add(name, value));
    }

    fn remove_body(&mut self) {
        (self.framing, self.parts, self.trailers) = (Framing::NoBody, Vec::new(), Vec::new());
    }
}

impl std::fmt::Debug for Message {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Message { headers, framing, parts, trailers, has_empty_frame } = self;
        let parts: Vec<_> = parts.iter().map(Bytes::len).collect();
        write!(f, "{} {framing:?} {parts:?} {trailers:?} empty frame: {has_empty_frame}", abridged(headers))
    }
}

pub fn abridged(fields: &Fields) -> String {
    let shown = fields.iter().filter(|(name, _)| !name.starts_with("x-filler"));
    let shown: Vec<_> = shown.map(|(name, value)| format!("{name}: {value:.40}")).collect();
    let bytes: usize = fields.iter().map(|(name, value)| name.len() + value.len()).sum();
    format!("{} fields of {bytes} bytes {shown:?}", fields.len())
}

pub fn value<'a>(fields: &'a Fields, name: &str) -> Option<&'a str> {
    fields.iter().find(|(it, _)| it == name).map(|(_, value)| value.as_str())
}

#[derive(Clone, Debug)]
pub struct Exchange {
    pub protocol: Protocol,
    pub method: &'static str,
    /// The end of the target.
    pub suffix: &'static str,
    pub request: Message,
    pub status: u16,
    pub response: Message,
    /// Whether the application first sends status 103, if it speaks HTTP/1.1.
    pub sends_hints: bool,
    pub timing: Timing,
    pub leaving: Leaving,
    /// Whether an end pauses before it leaves. In [`Timing::Early`], the client withholds the end of its body.
    pub lingers: bool,
}

impl Exchange {
    pub fn is_http2(&self) -> bool {
        matches!(self.protocol, Protocol::Http2 | Protocol::Grpc)
    }
}

pub struct Generator {
    pub random: StdRng,
    /// Whether each upload that waits is large.
    pub is_greedy: bool,
    /// The bytes from which bodies are cut.
    noise: Bytes,
    is_app_http2: bool,
    max_headers: usize,
    max_head_bytes: usize,
}

impl Generator {
    pub fn new(seed: u64, is_app_http2: bool, manual: &Manual) -> Generator {
        let (mut random, mut noise) = (StdRng::seed_from_u64(seed), vec![0; 65_521]);
        random.fill_bytes(&mut noise);
        let (noise, &Manual { max_headers, max_head_bytes, .. }) = (noise.repeat(200).into(), manual);
        Generator { random, is_greedy: false, noise, is_app_http2, max_headers, max_head_bytes }
    }

    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        *values.choose(&mut self.random).unwrap()
    }

    fn percent(&mut self, percent: u32) -> bool {
        self.random.random_ratio(percent, 100)
    }

    pub fn step(&mut self) -> Step {
        self.pick(&[Step::Request, Step::Head, Step::Response])
    }

    /// Without `app_drops`, the application always begins a response, so that its connections are reused.
    pub fn timing(&mut self, app_drops: bool) -> Timing {
        match self.random.random_range(0..100) {
            0..64 => Timing::Plain,
            64..70 => Timing::Early,
            70..78 => Timing::Pause(self.step()),
            78..81 => Timing::SlowReader,
            81..93 => Timing::ClientLeaves(self.step()),
            _ => Timing::AppLeaves(if app_drops { self.step() } else { Step::Response }),
        }
    }

    pub fn protocol(&mut self) -> Protocol {
        use Protocol::*;
        match self.is_app_http2 {
            true => self.pick(&[Grpc, Grpc, Grpc, Grpc, Http2, Http2, Http2, Http11, Http10, Upgrade]),
            false => {
                self.pick(&[Http11, Http11, Http11, Http11, Http11, Http10, Http10, Http2, Http2, Upgrade])
            }
        }
    }

    /// Returns a message with a body. It is large with a probability of `large` percent.
    fn message(&mut self, framings: &[Framing], large: u32) -> Message {
        let length = match (self.percent(large), self.percent(10)) {
            (true, _) => self.pick(&[BUFFERED - 1, BUFFERED, BUFFERED + 1, BUFFERED + 300_000, 5 * BUFFERED]),
            (_, true) => self.random.random_range(4_000..100_000),
            _ => self.random.random_range(4..400),
        };
        let start = self.random.random_range(0..65_000);
        let (mut rest, mut parts) = (self.noise.slice(start..start + length), Vec::new());
        while parts.is_empty() || (rest.len() > 1 && self.percent(30)) {
            parts.push(rest.split_to(self.random.random_range(1..rest.len())));
        }
        parts.push(rest);
        let (framing, has_empty_frame) = (self.pick(framings), self.percent(60));
        let mut message =
            Message { headers: Vec::new(), framing, parts, trailers: Vec::new(), has_empty_frame };
        for _ in 0..self.random.random_range(0..4) {
            let name =
                self.pick(&["x-a", "x-b", "set-cookie", "etag", "x_c", "metasrv-epoch", "metasrv_outcome"]);
            message.add(name, self.pick(&["forged", "a=\"b\", c;d", "", "1"]).trim());
        }
        if framing == Framing::Chunks && self.percent(25) {
            for name in ["x-sum", "metasrv-epoch"].into_iter().take(self.random.random_range(1..3)) {
                message.trailers.push((name.to_owned(), "forged".to_owned()));
            }
            if self.percent(80) {
                message.add("trailer", "x-sum, metasrv-epoch");
            }
        }
        message
    }

    /// Adds many or long headers, up to `beyond` the limits. Only a request comes close to a limit.
    fn inflate(&mut self, message: &mut Message, is_request: bool, beyond: bool) {
        let (near, has) = (self.random.random_range(0..14), message.headers.len());
        let (count, bytes) = match self.random.random_range(0..if beyond { 6 } else { 3 }) {
            0 => (self.random.random_range(85..115), 0),
            1 => (1, self.pick(&[7_500, 16_500, 33_000, 60_000])),
            2 => (self.max_headers - has - 12, 0),
            3 if is_request => (self.max_headers + 4 - has - near, 0),
            4 if is_request => (1, self.max_head_bytes - 40 * near),
            3 => (self.max_headers + self.pick(&[2, 100]), 0),
            _ => (1, self.max_head_bytes + self.pick(&[100, 70_000])),
        };
        (0..count).for_each(|index| message.add(&format!("x-filler-{index}"), &"v".repeat(bytes.max(1))));
    }

    fn request(&mut self, protocol: Protocol, timing: Timing) -> Message {
        let framings = match protocol {
            Protocol::Http10 | Protocol::Upgrade => &[Framing::Length][..],
            Protocol::Grpc => &[Framing::Chunks],
            _ => &[Framing::Length, Framing::Chunks],
        };
        let large = match timing {
            Timing::Early => 25,
            Timing::Waits(Step::Request) if self.is_greedy => 100,
            _ => 1,
        };
        let mut request = self.message(framings, large);
        let optional = [
            ("x-forwarded-for", "203.0.113.7"),
            ("x-forwarded-for", "203.0.113.8, 203.0.113.9"),
            ("x_forwarded_for", "203.0.113.7"),
            ("x-real-ip", "203.0.113.7"),
            ("x-forwarded-host", "shop.example"),
            ("x-forwarded-proto", "https"),
            ("forwarded", "for=203.0.113.7;host=shop.example;proto=https"),
            ("via", "1.1 ingress"),
            ("max-forwards", "0"),
            ("script_name", "/keys"),
            ("x_room", "other"),
            ("cookie", "a=1"),
            ("cookie", "b=2"),
        ];
        optional.into_iter().filter(|_| self.percent(20)).for_each(|(name, value)| request.add(name, value));
        if !request.trailers.is_empty() && self.percent(50) {
            request.trailers.push(("x-forwarded-for".to_owned(), "203.0.113.7".to_owned()));
            let declared = request.headers.iter_mut().filter(|(name, _)| name == "trailer");
            declared.for_each(|(_, names)| names.push_str(", x-forwarded-for"));
        }
        if protocol == Protocol::Grpc || (protocol != Protocol::Http10 && self.percent(60)) {
            request.add("te", "trailers");
        }
        match (protocol, self.random.random_range(0..12)) {
            (Protocol::Grpc, _) => request.add("content-type", "application/grpc"),
            (Protocol::Upgrade, _) => request.add_all([("connection", "Upgrade"), ("upgrade", "websocket")]),
            (Protocol::Http11, 0) => request.add("expect", "100-continue"),
            (Protocol::Http11, 1) => request.add_all([("connection", "x-hop, TE"), ("x-hop", "1")]),
            (Protocol::Http11, 2) => request.add_all([("connection", "Upgrade"), ("upgrade", "h2c")]),
            (Protocol::Http11, 3) => request.add("connection", "close"),
            _ => {}
        }
        request
    }

    fn response(&mut self, protocol: Protocol, timing: Timing) -> Message {
        let framings = match (protocol, timing) {
            (Protocol::Upgrade, _) | (Protocol::Http10, Timing::Early) => &[Framing::Length][..],
            (Protocol::Grpc, _) => &[Framing::Chunks],
            (_, Timing::Early) => &[Framing::Length, Framing::Chunks],
            _ => &[Framing::Length, Framing::Length, Framing::Chunks, Framing::Chunks, Framing::UntilClose],
        };
        let large = match timing {
            Timing::Early => 0,
            Timing::SlowReader => 15,
            Timing::StopsReading => 100,
            _ => 1,
        };
        let mut response = self.message(framings, large);
        if timing == Timing::Early {
            // The application's close discards what it has not sent yet.
            response.parts.iter_mut().for_each(|part| part.truncate(500));
        }
        response.add("x-app", "1");
        match protocol {
            Protocol::Grpc => {
                response.add("content-type", "application/grpc");
                response.trailers.push(("grpc-status".to_owned(), self.pick(&["0", "0", "5"]).to_owned()));
            }
            Protocol::Upgrade => {}
            _ if response.framing != Framing::Length && self.percent(30) => {
                response.add("content-type", "text/event-stream")
            }
            _ => response.add("date", "Mon, 04 Jan 2027 00:00:00 GMT"),
        }
        response
    }

    pub fn exchange(&mut self, protocol: Protocol, timing: Timing) -> Exchange {
        let timing =
            if (protocol, timing) == (Protocol::Upgrade, Timing::Early) { Timing::Plain } else { timing };
        let (mut request, mut response) = (self.request(protocol, timing), self.response(protocol, timing));
        let (mut method, mut status) =
            (self.pick(&["GET", "GET", "POST", "POST", "PUT", "OPTIONS", "PURGE"]), 200);
        let is_plain = timing == Timing::Plain;
        match protocol {
            Protocol::Upgrade => (method, status) = ("GET", 101),
            Protocol::Grpc if (is_plain || timing == Timing::Early) && self.percent(20) => {
                response.headers.push(response.trailers.pop().unwrap());
                response.remove_body();
                method = "POST";
            }
            Protocol::Grpc => method = "POST",
            _ if timing == Timing::Early => status = 413,
            _ if is_plain => {
                status = self.pick(&[200, 200, 200, 201, 204, 206, 301, 304, 404, 418, 500, 503]);
                if self.percent(40) {
                    request.remove_body();
                    method = self.pick(&["GET", "GET", "HEAD", "DELETE", "POST"]);
                }
                if [204, 304].contains(&status) || self.percent(5) {
                    response.remove_body();
                }
            }
            _ => {}
        }
        // Such a message declares a body, and has none.
        let hollow = [method == "HEAD", is_plain && protocol != Protocol::Upgrade && self.percent(3)];
        if hollow[0] && response.framing == Framing::Length {
            response.add("content-length", &response.length().to_string());
        }
        if hollow[0] {
            response.remove_body();
        } else if hollow[1] {
            (request.parts, response.parts) = (Vec::new(), Vec::new());
        }
        match self.random.random_range(0..100) {
            0..5 => self.inflate(&mut request, true, is_plain),
            5..8 if timing != Timing::Early => self.inflate(&mut response, false, is_plain),
            _ => {}
        }
        let suffix = self.pick(&["", "/", "/a%20b;c=d/%C3%A4", "?", "?q=a+b&r=%2F[1]|{}"]);
        let leaving = self.pick(&[Leaving::Close, Leaving::Reset, Leaving::Softly]);
        // A sidecar reads a small body before it calls an application that speaks HTTP/1.
        let is_streamed =
            self.is_app_http2 || (request.framing == Framing::Length && request.length() > BUFFERED);
        let (sends_hints, lingers) =
            (self.percent(3), self.percent(50) && (is_streamed || timing != Timing::Early));
        Exchange {
            protocol,
            method,
            suffix,
            request,
            status,
            response,
            sends_hints,
            timing,
            leaving,
            lingers,
        }
    }
}
