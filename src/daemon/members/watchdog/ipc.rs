//! Unix socket of the watchdog for programs on this host: `wd_cli`, and external health checks with
//! `wd_lifecheck_method = external`. A thread serves one client after the other, each with a time limit.

use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::event_source::EventSource;
use crate::service::background_tasks::{BackgroundTasks, TaskSender};
use admin::ipc::child_context::ChildContext;
use admin::{AccessLevel, Context};
use base::log;
use base::log::{Level, Line};
use base::sys::{clock, poll, socket};
use cluster::watchdog::{Input, IpcRequest, LivenessEvent, ipc};
use state::config::Config;
use state::shm::{MemberState, Segment};

/// Length of the queue of incoming connections.
const BACKLOG: i32 = 16;
/// Only the user of this process may connect, as clients can declare members dead.
const SOCKET_MODE: u32 = 0o700;
/// Time limit for each read and write, as other clients wait meanwhile.
const IO_TIMEOUT: Duration = Duration::from_secs(2);

/// The IPC socket and its thread.
pub(super) struct Ipc {
    tasks: BackgroundTasks<LivenessEvent>,
    path: PathBuf,
    /// `wd_authkey`, shared with the thread.
    key: Arc<Mutex<String>>,
}

impl Ipc {
    /// Opens the socket. A failure is only logged, as the watchdog works without it.
    ///
    /// # Errors
    /// If no thread can be started.
    pub(super) fn new(context: &ChildContext) -> io::Result<Ipc> {
        let config = &context.config;
        let tasks = BackgroundTasks::new();
        let (directory, port) = ipc::socket_location(config);
        let path = directory.join(ipc::socket(port));
        let key = Arc::new(Mutex::new(config.wd_authkey.clone()));
        match socket::listen_unix(&path, BACKLOG, SOCKET_MODE, None) {
            Ok(listener) => {
                let server = IpcServer {
                    config: config.clone(),
                    key: Arc::clone(&key),
                    segment: context.segment,
                    sender: tasks.sender(),
                };
                tasks.start("wd_cli".to_owned(), move || server.run(&listener.into()))?;
            }
            Err(error) => log!(Warning, "could not listen on \"{}\" for wd_cli: {error}", path.display()),
        }
        Ok(Ipc { tasks, path, key })
    }
}

impl EventSource for Ipc {
    fn advance(&mut self, _: &Segment, _: Instant) -> Vec<Input> {
        std::iter::from_fn(|| self.tasks.next_result()).map(Input::Liveness).collect()
    }

    fn reload(&mut self, config: &Config) {
        self.key.lock().unwrap_or_else(PoisonError::into_inner).clone_from(&config.wd_authkey);
    }

    fn shut_down(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

struct IpcServer {
    config: Config,
    key: Arc<Mutex<String>>,
    segment: Segment,
    sender: TaskSender<LivenessEvent>,
}

impl IpcServer {
    fn run(&self, listener: &UnixListener) -> ! {
        loop {
            let accepted = poll::readable([listener.as_fd()], None).and_then(|_| listener.accept());
            if let Err(error) = accepted.and_then(|(client, _)| self.serve(client)) {
                log!(Debug1, "watchdog IPC client: {error}");
                // Avoids a busy loop if no descriptors are available.
                thread::sleep(Duration::from_millis(20));
            }
        }
    }

    /// Serves one command per connection, as `wd_cli` sends it.
    fn serve(&self, mut client: UnixStream) -> io::Result<()> {
        client.set_nonblocking(false)?;
        client.set_read_timeout(Some(IO_TIMEOUT))?;
        client.set_write_timeout(Some(IO_TIMEOUT))?;
        let mut first = [0; 5];
        client.read_exact(&mut first)?;
        let outcome = match ipc::head(first) {
            Ok((kind, length)) => {
                let mut data = vec![0; length];
                client.read_exact(&mut data)?;
                let own = self.config.own_member;
                let key = self.key.lock().unwrap_or_else(PoisonError::into_inner).clone();
                IpcRequest::read(kind, &data, &key, own).and_then(|request| self.execute(request))
            }
            Err(why) => Err(why),
        };
        client.write_all(&ipc::answer(outcome))
    }

    fn execute(&self, request: IpcRequest) -> Result<Option<Value>, String> {
        let now = clock::unix_seconds();
        let context = Context {
            segment: &self.segment,
            config: &self.config,
            access: AccessLevel::Operator,
            session: None,
            now,
        };
        let report = admin::watchdog(&context).map_err(|error| error.to_string())?;
        let is_member = |id: usize| {
            if report.members.iter().any(|(member, _)| *member == id) {
                Ok(())
            } else {
                Err(format!("there is no member {id}"))
            }
        };
        match request {
            IpcRequest::StatusChange(sign) => {
                if let LivenessEvent::Dead(id, _) | LivenessEvent::Alive(id) = &sign {
                    is_member(*id)?;
                }
                Line::new(Level::Log, "received node status change ipc message")
                    .detail(format!("{sign:?}"))
                    .emit();
                self.sender.send(sign);
                Ok(None)
            }
            IpcRequest::List(member) => Ok(Some(report.to_json(member))),
            // Type 1 is a number, 3 a boolean.
            IpcRequest::Variable(name) => match name.as_str() {
                "WDState" => Ok(variable(1, json!(report.own_state() as u64))),
                "QuorumState" => Ok(variable(1, json!(report.seen.quorum))),
                "Escalated" => {
                    let holds = report.seen.escalated && report.own_state() == MemberState::Leader;
                    Ok(variable(3, json!(holds)))
                }
                _ => Err(format!("there is no variable \"{}\"", name.escape_debug())),
            },
        }
    }
}

fn variable(kind: u8, value: Value) -> Option<Value> {
    Some(json!({ "ValueDataType": kind, "ValueData": value }))
}
