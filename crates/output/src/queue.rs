//! A bounded queue of lines, and the one thread that writes them.
//!
//! The thread may stand still for as long as nobody reads the lines. When the queue is full, further lines are dropped and
//! counted. Once all lines before them are written, a line in their place says how many they were.

use std::io;
use std::mem::take;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

/// How many bytes may wait, with those that the thread is writing.
const WAITING_BYTES_MAX: usize = 4 << 20;

/// After so long, lines are tried again for which there was no room, or nobody who could read them.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Several processes write to one pipe. It keeps so many bytes together if they are written at once.
const TOGETHER_BYTES_MAX: usize = 4096;

/// Lines on their way to one output of this process.
pub struct Queue {
    write: fn(&[u8]) -> io::Result<usize>,
    say_missing: fn(u64),
    backlog: Mutex<Backlog>,
    /// There is something to do for the thread.
    has_work: Condvar,
    /// The thread has nothing left to do.
    became_idle: Condvar,
}

/// What is still to be written.
struct Backlog {
    queued: Vec<u8>,
    /// How many bytes the thread is writing.
    bytes_being_written: usize,
    /// How many lines were dropped after those that wait.
    dropped_lines: u64,
    is_idle: bool,
    has_thread: bool,
}

impl Queue {
    /// `write` writes to the output, as `write(2)` does. `say_missing` says how many lines are missing, with
    /// [`Queue::write_all`].
    pub const fn new(write: fn(&[u8]) -> io::Result<usize>, say_missing: fn(u64)) -> Queue {
        Queue {
            write,
            say_missing,
            backlog: Mutex::new(Backlog {
                queued: Vec::new(),
                bytes_being_written: 0,
                dropped_lines: 0,
                is_idle: true,
                has_thread: false,
            }),
            has_work: Condvar::new(),
            became_idle: Condvar::new(),
        }
    }

    /// Adds complete lines to this queue, which a background thread writes to standard output or standard error. The first call
    /// starts that thread. Never blocks on the output.
    ///
    /// If the queue is full, the lines are dropped and counted in `dropped_lines`. The thread later prints "N lines are missing"
    /// in their place. Until then all further lines are dropped, too, so that the notice stands exactly at the gap.
    pub fn push(&'static self, lines: &[u8]) {
        let mut backlog = self.locked();
        if !backlog.has_thread {
            let thread = thread::Builder::new().name("output".to_owned());
            // If the system allows no more threads, the lines wait, and the next call tries again.
            backlog.has_thread = thread.spawn(|| self.run()).is_ok();
        }
        let queued_bytes = backlog.queued.len() + backlog.bytes_being_written;
        if backlog.dropped_lines > 0 || queued_bytes + lines.len() > WAITING_BYTES_MAX {
            let line_count = lines.iter().filter(|byte| **byte == b'\n').count();
            backlog.dropped_lines += line_count.max(1) as u64;
        } else {
            backlog.queued.extend_from_slice(lines);
        }
        let is_idle = backlog.is_idle;
        drop(backlog);
        if is_idle {
            self.has_work.notify_one(); // Wakes the writing thread.
        }
    }

    /// Waits until all lines are written, but no longer than `patience`. If the thread could not be started, writes them itself.
    pub fn flush(&self, patience: Duration) {
        let is_busy = |backlog: &mut Backlog| {
            !backlog.is_idle || !backlog.queued.is_empty() || backlog.dropped_lines > 0
        };
        let mut backlog = self.locked();
        if !backlog.has_thread {
            // These lines may say why the process ends, so they are worth a write that has no deadline.
            if !backlog.queued.is_empty() {
                let _ = (self.write)(&take(&mut backlog.queued));
            }
            return;
        }
        let _ = self
            .became_idle
            .wait_timeout_while(backlog, patience, is_busy);
    }

    /// Writes until all is written, however long that takes. Only for the thread of this queue.
    pub fn write_all(&self, mut lines: &[u8]) {
        while !lines.is_empty() {
            match (self.write)(&lines[..together(lines)]) {
                Ok(written) if written > 0 => lines = &lines[written..],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The disk is full, or the reader is gone. Room can be made, and a named pipe gets another reader.
                _ => thread::sleep(RETRY_INTERVAL),
            }
        }
    }

    /// The loop of the background thread that writes this queue to standard output or standard error. It writes the queued lines.
    /// When there are none, it reports how many lines were dropped because the queue was full (`dropped_lines`). With nothing to
    /// do, it sleeps. It releases the lock while it writes, so that a blocked output does not block the threads that log.
    fn run(&self) {
        let mut backlog = self.locked();
        backlog.is_idle = false; // A new queue counts as idle.
        loop {
            if !backlog.queued.is_empty() {
                let lines = take(&mut backlog.queued);
                backlog.bytes_being_written = lines.len(); // These bytes still count toward the size limit of the queue.
                drop(backlog);
                self.write_all(&lines);
                backlog = self.locked();
                backlog.bytes_being_written = 0;
            } else if backlog.dropped_lines > 0 {
                let missing = take(&mut backlog.dropped_lines);
                drop(backlog);
                (self.say_missing)(missing);
                backlog = self.locked();
            } else {
                backlog.is_idle = true;
                self.became_idle.notify_all(); // Wakes threads that wait in `flush` for an empty queue.
                let woken = self.has_work.wait(backlog); // Until `push` has more.
                backlog = woken.unwrap_or_else(PoisonError::into_inner);
                backlog.is_idle = false;
            }
        }
    }

    fn locked(&self) -> MutexGuard<'_, Backlog> {
        self.backlog.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How many of these bytes are written at once: as many whole lines as a pipe keeps together, or one longer line.
fn together(lines: &[u8]) -> usize {
    let is_end = |byte: &u8| *byte == b'\n';
    let first = &lines[..lines.len().min(TOGETHER_BYTES_MAX)];
    let end = first.iter().rposition(is_end);
    let end = end.or_else(|| lines.iter().position(is_end));
    end.map_or(lines.len(), |end| end + 1)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::{BufRead as _, BufReader, PipeReader, PipeWriter};
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Instant;

    use super::*;

    /// Longer than a test takes on a busy machine.
    const LONG: Duration = Duration::from_secs(60);

    /// A queue of its own whose output is a pipe, for one test.
    macro_rules! queue_to_pipe {
        () => {{
            static PIPE: OnceLock<PipeWriter> = OnceLock::new();
            static QUEUE: Queue = Queue::new(
                |lines| Ok(rustix::io::write(PIPE.get().unwrap(), lines)?),
                |lines| QUEUE.write_all(format!("{lines} missing\n").as_bytes()),
            );
            let (reader, writer) = io::pipe().unwrap();
            PIPE.set(writer).unwrap();
            (&QUEUE, reader)
        }};
    }

    fn next(reader: &mut BufReader<PipeReader>) -> String {
        let mut line = String::new();
        reader.read_line(&mut line).unwrap();
        line
    }

    #[test]
    fn a_pipe_that_nobody_reads_holds_up_nobody_and_the_missing_lines_are_counted() {
        let (queue, reader) = queue_to_pipe!();
        let line = |number: usize| format!("{number:0>99}\n");
        let pushed = 2 * WAITING_BYTES_MAX / 100;
        for number in 0..pushed {
            queue.push(line(number).as_bytes());
        }
        let backlog = queue.locked();
        assert!(backlog.queued.len() + backlog.bytes_being_written <= WAITING_BYTES_MAX);
        drop(backlog);
        let mut reader = BufReader::new(reader);
        let mut read = 0;
        let end = loop {
            let next = next(&mut reader);
            if next != line(read) {
                break next;
            }
            read += 1;
        };
        assert!(read >= WAITING_BYTES_MAX / 100, "{read}");
        assert_eq!(end, format!("{} missing\n", pushed - read));
        queue.push(b"after\n");
        assert_eq!(next(&mut reader), "after\n");
    }

    #[test]
    fn the_end_waits_for_the_last_lines_and_not_for_ever() {
        let (queue, reader) = queue_to_pipe!();
        queue.flush(LONG);
        queue.push(&[b'x'; 1 << 20]);
        queue.push(b"\nlast\n");
        let began = Instant::now();
        queue.flush(Duration::from_millis(50));
        assert!(began.elapsed() >= Duration::from_millis(50));
        let reading = thread::spawn(|| {
            let lines = BufReader::new(reader).lines().map(Result::unwrap);
            lines.take(2).last()
        });
        queue.flush(LONG);
        assert!(queue.locked().is_idle);
        assert_eq!(reading.join().unwrap().unwrap(), "last");
        assert!(began.elapsed() < LONG);
    }

    #[test]
    fn lines_without_room_are_written_whole_when_there_is_room() {
        static WRITTEN: Mutex<Vec<u8>> = Mutex::new(Vec::new());
        static HAS_ROOM: AtomicBool = AtomicBool::new(false);
        static QUEUE: Queue = Queue::new(
            |lines| {
                let mut written = WRITTEN.lock().unwrap();
                // The disk takes the beginning of a line, and then no more.
                let room = match HAS_ROOM.load(Ordering::Relaxed) {
                    true => lines.len(),
                    false => 5 - written.len(),
                };
                written.extend(&lines[..room.min(lines.len())]);
                match room {
                    0 => Err(io::ErrorKind::StorageFull.into()),
                    room => Ok(room.min(lines.len())),
                }
            },
            |_| panic!("no line is missing"),
        );
        for line in ["one\n", "two\n", "three\n"] {
            QUEUE.push(line.as_bytes());
            QUEUE.flush(Duration::from_millis(1));
        }
        HAS_ROOM.store(true, Ordering::Relaxed);
        QUEUE.flush(LONG);
        assert_eq!(*WRITTEN.lock().unwrap(), b"one\ntwo\nthree\n");
    }
}
