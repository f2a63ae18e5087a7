//! Divides the parser processes of one event loop between its clients. Each process has a thread that waits for it.

use std::net::IpAddr;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;
use std::{io, thread};

use super::process::{Limits, ParserProcess, describe};
use super::{Answer, Task};
use state::config::Config;
use state::shm::{MAX_PARSERS, Segment};

/// Maximum number of processes that work for one requester.
const MAX_PER_REQUESTER: usize = 2;

/// Maximum number of processes that work for one user, at all addresses.
const MAX_PER_USER: usize = MAX_PARSERS - 1;

/// Time after which an unused process ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// User and address of a client.
pub type Requester = (String, Option<IpAddr>);

/// A task with its text. If its owner drops it while it waits, it is not run.
#[derive(Debug)]
pub struct Job {
    task: Task,
    text: Box<[u8]>,
    result: OnceLock<io::Result<Answer>>,
    failure_logged: OnceLock<()>,
}

impl Job {
    /// Creates a job for [`ParserPool::submit`].
    pub fn new(task: Task, text: &[u8]) -> Arc<Job> {
        Arc::new(Job { task, text: text.into(), result: OnceLock::new(), failure_logged: OnceLock::new() })
    }

    /// True if it is this task for this text.
    pub fn is_for(&self, task: &Task, text: &[u8]) -> bool {
        self.task == *task && *self.text == *text
    }

    /// Returns the answer if the job is done. A failure is logged here, where the log knows the client.
    pub fn answer(&self) -> Option<&Answer> {
        Some(self.result.get()?.as_ref().unwrap_or_else(|error| {
            if self.failure_logged.set(()).is_ok() {
                base::log!(Log, "could not parse a text of {} bytes: {}", self.text.len(), describe(error));
            }
            &Answer::Failed
        }))
    }
}

struct Request {
    job: Weak<Job>,
    requester: Requester,
    limits: Limits,
    on_done: Box<dyn FnOnce() + Send>,
}

impl Request {
    fn finish(self, result: io::Result<Answer>) {
        if self.job.upgrade().is_some_and(|job| job.result.set(result).is_ok()) {
            (self.on_done)();
        }
    }
}

#[derive(Default)]
struct Queue {
    waiting: Vec<Request>,
    running: Vec<Requester>,
    threads: usize,
}

impl Queue {
    /// Takes the oldest request of the users, and then of the addresses, with the fewest running ones.
    fn start_next(&mut self) -> Option<Request> {
        let running = |Request { requester: (user, address), .. }: &Request| {
            let of_user = || self.running.iter().filter(|(other, _)| other == user);
            (of_user().count(), of_user().filter(|(_, other)| other == address).count())
        };
        let (_, at) = self
            .waiting
            .iter()
            .map(running)
            .zip(0..)
            .filter(|((of_user, of_requester), _)| {
                *of_user < MAX_PER_USER && *of_requester < MAX_PER_REQUESTER
            })
            .min()?;
        let request = self.waiting.remove(at);
        self.running.push(request.requester.clone());
        // Its other requests go to the end, so that users and their addresses take turns.
        self.waiting.sort_by_key(|other| {
            (other.requester.0 == request.requester.0, other.requester == request.requester)
        });
        Some(request)
    }

    fn end(&mut self, requester: &Requester) {
        if let Some(at) = self.running.iter().position(|it| it == requester) {
            self.running.swap_remove(at);
        }
    }
}

/// Parser processes, which are started when they are needed. Clones share them.
#[derive(Clone)]
pub struct ParserPool {
    segment: Segment,
    row: usize,
    queue: Arc<Mutex<Queue>>,
    has_work: Arc<Condvar>,
}

impl ParserPool {
    /// Creates the pool of a worker, or else the REST API's pool.
    pub fn new(segment: Segment, worker: Option<usize>) -> ParserPool {
        let row = worker.unwrap_or(segment.sizes().workers);
        segment.memory.clear(row);
        ParserPool { segment, row, queue: Arc::default(), has_work: Arc::default() }
    }

    /// Queues a job. `on_done` is called when it has its answer, usually by another thread.
    pub fn submit(
        &self,
        job: &Arc<Job>,
        requester: Requester,
        config: &Config,
        on_done: impl FnOnce() + Send + 'static,
    ) {
        let limits = Limits::new(config, job.text.len());
        let request = Request { job: Arc::downgrade(job), requester, limits, on_done: Box::new(on_done) };
        let mut queue = self.lock();
        queue.waiting.retain(|request| request.job.strong_count() > 0);
        if queue.threads < MAX_PARSERS && queue.threads <= queue.running.len() + queue.waiting.len() {
            let pool = self.clone();
            match thread::Builder::new().name("parser".to_owned()).spawn(move || pool.work()) {
                Ok(_) => queue.threads += 1,
                Err(error) if queue.threads == 0 => return request.finish(Err(error)),
                Err(_) => {}
            }
        }
        queue.waiting.push(request);
        self.has_work.notify_one();
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn work(&self) {
        let mut process = None;
        while let Some(request) = self.wait_for_request() {
            let result = request.job.upgrade().map_or(Ok(Answer::Failed), |job| {
                let _reservation = request.limits.reserve(&self.segment, self.row)?;
                run(&mut process, &job, request.limits)
            });
            self.lock().end(&request.requester);
            request.finish(result);
        }
    }

    /// Returns `None` if the thread must end.
    fn wait_for_request(&self) -> Option<Request> {
        let mut next = None;
        let waited = self.has_work.wait_timeout_while(self.lock(), IDLE_TIMEOUT, |queue| {
            next = queue.start_next();
            next.is_none()
        });
        let (mut queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
        queue.threads -= usize::from(next.is_none());
        next
    }
}

/// Runs a job in the kept process or in a new one. The process is kept unless it fails.
fn run(kept: &mut Option<ParserProcess>, job: &Job, limits: Limits) -> io::Result<Answer> {
    kept.take_if(ParserProcess::has_ended);
    let mut process = kept.take().map_or_else(ParserProcess::start, Ok)?;
    let answer = process.run(&job.task, &job.text, limits)?;
    *kept = Some(process);
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_requester_leaves_processes_to_others() {
        let request = |user: char| Request {
            job: Weak::new(),
            requester: (user.to_string(), None),
            limits: Limits::new(&Config::default(), 0),
            on_done: Box::new(|| ()),
        };
        let mut queue = Queue { waiting: "aaaaab".chars().map(request).collect(), ..Queue::default() };
        let start_all = |queue: &mut Queue| -> String {
            std::iter::from_fn(|| queue.start_next()).map(|request| request.requester.0).collect()
        };
        assert_eq!(start_all(&mut queue), "aba");
        queue.end(&request('a').requester);
        queue.waiting.push(request('c'));
        assert_eq!(start_all(&mut queue), "ca");

        let at =
            |host| Request { requester: ("a".to_owned(), Some([10, 0, 0, host].into())), ..request('a') };
        let mut queue = Queue { waiting: (1..9).map(at).collect(), ..Queue::default() };
        assert_eq!(start_all(&mut queue), "aaa", "one user at many addresses");
    }
}
