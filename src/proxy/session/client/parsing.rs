//! Parses the texts of a session. A message with a long text waits for a parser process, and is then handled again.

use std::rc::Rc;
use std::sync::Arc;

use super::context::Ctx;
use crate::session::halt::WaitFor;
use crate::session::message_state::ParserJob;
use crate::session::worker_state::WorkerTask;
use base::wire::encoding::ClientEncoding;
use routing::parser::{Answer, Job, Task};
use sql::ParsedQuery;
use state::shm::throttled_address;

impl Ctx<'_> {
    /// Returns the parse result of a text in this encoding.
    #[inline]
    pub(crate) fn parse(
        &mut self,
        text: &[u8],
        encoding: ClientEncoding,
    ) -> Result<Rc<ParsedQuery>, WaitFor> {
        self.may_wait_here()?;
        if encoding.is_utf8() && sql::can_parse(text) {
            return Ok(self.shared.parsed_queries.get(text));
        }
        self.convert_and_parse(text, encoding)
    }

    #[inline(never)]
    fn convert_and_parse(
        &mut self,
        text: &[u8],
        encoding: ClientEncoding,
    ) -> Result<Rc<ParsedQuery>, WaitFor> {
        let converted = encoding.of_text(text).decode(text);
        let text = converted.as_deref().map_or(text, str::as_bytes);
        if sql::can_parse(text) {
            return Ok(self.shared.parsed_queries.get(text));
        }
        if let Some(known) = self.shared.parsed_queries.find(text) {
            return Ok(known);
        }
        let task = if self.routes.mode.replicates() { Task::ParseAll } else { Task::Parse };
        let at = self.find_or_start_job(task, text)?;
        let ParserJob { job, query } =
            self.client.message.rare.parser_jobs.get_mut(at).ok_or(WaitFor::Parser)?;
        let answer = job.answer().ok_or(WaitFor::Parser)?;
        Ok(Rc::clone(
            query.get_or_insert_with(|| self.shared.parsed_queries.add(text, answer.to_query(text))),
        ))
    }

    /// Returns the answer to a task.
    pub(crate) fn run_parser_task(&mut self, task: Task, text: &[u8]) -> Result<Answer, WaitFor> {
        // Replacements can make a short text too long, so a parser process repeats them after an error.
        let answer = sql::can_parse(text)
            .then(|| task.run(text))
            .filter(|it| !matches!(it, Answer::ReplaceCalls(Err(_))));
        if let Some(answer) = answer {
            return Ok(answer);
        }
        let at = self.find_or_start_job(task, text)?;
        self.client
            .message
            .rare
            .parser_jobs
            .get(at)
            .and_then(|known| known.job.answer().cloned())
            .ok_or(WaitFor::Parser)
    }

    /// Returns the position of the job if an earlier attempt has started it.
    fn find_or_start_job(&mut self, task: Task, text: &[u8]) -> Result<usize, WaitFor> {
        let at = self.client.message.rare.parser_jobs.iter().position(|known| known.job.is_for(&task, text));
        if at.is_none() {
            let job = self.start_parser_job(task, text);
            self.client.message.rare.parser_jobs.push(ParserJob { job, query: None });
        }
        at.ok_or(WaitFor::Parser)
    }

    /// Starts a job; `resume` is called when it is done.
    pub(crate) fn start_parser_job(&mut self, task: Task, text: &[u8]) -> Arc<Job> {
        let job = Job::new(task, text);
        let requester = (self.client.user().to_owned(), self.client.peer().ip().map(throttled_address));
        let client = self.client.slot();
        let session = self.client.number();
        self.shared.tasks.push(WorkerTask::Parse { client, session, requester, job: Arc::clone(&job) });
        job
    }
}
