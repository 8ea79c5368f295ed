//! The *watchdog*: a small process between the sidecar and its application, which kills the application if the sidecar
//! cannot.
//!
//! It is a subreaper in a session of its own. Every process of the application thus stays its descendant, whatever its
//! session or user, and no terminal stops it. It kills them all when the sidecar's deadline passes, or when the sidecar
//! closes its end of their socket, which is the watchdog's standard input.
//!
//! Each message has eight bytes. The sidecar sends deadlines, and the first carries the application's standard input.
//! The watchdog sends [`Report`]s.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use datanode::{BootTime, Clock as _, SystemClock};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use rustix::process::{Pid, Signal, getpid, kill_process_group, set_child_subreaper, setsid};
use tokio::io::Interest;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::processes;

/// Longest sleep before a deadline. Timers do not count the time for which the machine is suspended.
const DEADLINE_POLL: Duration = Duration::from_millis(250);

/// Shortest and longest pause between two searches for processes to kill. One that is blocked in the kernel can take for ever.
pub(crate) const KILL_POLLS: (Duration, Duration) = (Duration::from_millis(2), Duration::from_secs(1));

pub(crate) type Message = [u8; 8];

/// An event in the life of the application.
#[derive(Clone, Copy)]
pub(crate) enum Report {
    /// The first process has this id, which is also that of its group.
    Started(i32),
    /// The deadline has passed.
    Expired,
    /// The first process has exited with this status of `wait`.
    Exited(i32),
    /// No process is left.
    Gone,
}

impl Report {
    fn encode(self) -> Message {
        let (kind, value) = match self {
            Report::Started(pid) => (0, pid),
            Report::Expired => (1, 0),
            Report::Exited(status) => (2, status),
            Report::Gone => (3, 0),
        };
        let [a, b, c, d] = value.to_be_bytes();
        [0, 0, 0, kind, a, b, c, d]
    }

    pub fn decode([_, _, _, kind, value @ ..]: Message) -> Report {
        match kind {
            0 => Report::Started(i32::from_be_bytes(value)),
            1 => Report::Expired,
            2 => Report::Exited(i32::from_be_bytes(value)),
            _ => Report::Gone,
        }
    }
}

/// Sends a deadline to the watchdog. The first one goes with the application's standard `input`, unless it has none.
pub(crate) fn send_deadline(
    socket: &UnixStream,
    deadline: BootTime,
    input: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !input.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(input));
    }
    sendmsg(socket, &[IoSlice::new(&deadline.as_nanos().to_be_bytes())], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

fn decode_deadline(message: Message) -> BootTime {
    BootTime::from_nanos(u64::from_be_bytes(message))
}

/// Receives the first deadline, and the application's standard input.
fn receive_start(socket: &UnixStream) -> io::Result<(BootTime, Stdio)> {
    let (mut message, mut space) =
        (Message::default(), [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [IoSliceMut::new(&mut message)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let input = control.drain().find_map(|received| match received {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    Ok((decode_deadline(message), input.map_or_else(Stdio::null, Stdio::from)))
}

/// Reads all waiting deadlines into `deadline`. Returns false if the sidecar has closed its end.
fn receive_deadlines(mut socket: &UnixStream, deadline: &mut BootTime) -> bool {
    let mut message = Message::default();
    loop {
        match socket.read_exact(&mut message) {
            Ok(()) => *deadline = decode_deadline(message),
            Err(error) => return error.kind() == ErrorKind::WouldBlock,
        }
    }
}

/// Runs the watchdog of the application that `command` starts, until none of its processes is left.
///
/// `command` must call `setsid` before it runs the application. Use a process without other children.
///
/// # Errors
/// The application cannot be started, or the standard input is not a sidecar's socket.
pub async fn run_watchdog(mut command: Command) -> io::Result<()> {
    setsid()?;
    set_child_subreaper(Some(getpid()))?;
    // A signal to all processes of a service must leave the stop to the sidecar. A handler lasts for the life of a process.
    for ignored in [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2] {
        drop(signal(SignalKind::from_raw(ignored.as_raw()))?);
    }
    let (mut exits, socket) =
        (signal(SignalKind::child())?, UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?));
    let (mut deadline, input) = receive_start(&socket)?;
    socket.set_nonblocking(true)?;
    // The timer may fire before the runtime has noticed a later deadline, so only the wait goes through the runtime.
    let readiness = tokio::net::UnixStream::from_std(socket.try_clone()?)?;
    let first = Pid::from_child(&command.stdin(input).spawn()?);
    drop(command);
    // A sidecar that has exited needs no report.
    let report = |report: Report| drop((&socket).write_all(&report.encode()));
    report(Report::Started(first.as_raw_pid()));

    let (mut group, mut kill_poll) = (Some(first), None);
    loop {
        if kill_poll.is_none() {
            let (now, is_open) = (SystemClock.now(), receive_deadlines(&socket, &mut deadline));
            if is_open && now >= deadline {
                report(Report::Expired);
            }
            kill_poll = (!is_open || now >= deadline).then_some(KILL_POLLS.0);
        }
        if kill_poll.is_some() {
            // This needs no search, and most processes are in the group.
            let _ = group.map(|group| kill_process_group(group, Signal::KILL));
            processes::kill_descendants(&[]);
        }
        let is_any_left = processes::reap(|pid, status| {
            if group.take_if(|first| *first == pid).is_some() {
                report(Report::Exited(status.as_raw()));
            }
        });
        if !is_any_left {
            report(Report::Gone);
            return Ok(());
        }
        let pause = kill_poll.unwrap_or_else(|| deadline.since(SystemClock.now()).min(DEADLINE_POLL));
        kill_poll = kill_poll.map(|pause| KILL_POLLS.1.min(pause * 2));
        tokio::select! {
            _ = exits.recv() => {}
            _ = readiness.readable(), if kill_poll.is_none() => {
                // This clears the readiness.
                let _ = readiness.try_io(Interest::READABLE, || Err::<(), _>(ErrorKind::WouldBlock.into()));
            }
            () = sleep(pause), if kill_poll.is_some() || deadline != BootTime::MAX => {}
        }
    }
}
