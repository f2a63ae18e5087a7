//! Reused output buffers. Idle connections have none; a connection that sends gets the one used last, which
//! is likely still in the CPU cache.

/// Larger buffers are freed.
const MAX_CAPACITY: usize = 16 * 1024;

/// Maximum number of unused buffers.
const MAX_BUFFERS: usize = 256;

/// Empty buffers, the last used one at the end.
#[derive(Debug, Default)]
pub struct BufferPool(Vec<Vec<u8>>);

impl BufferPool {
    /// Calls `write` to append to a queue. A queue without a buffer gets one only if something is written.
    pub(super) fn append_output<R>(
        &mut self,
        queue: &mut Vec<u8>,
        write: impl FnOnce(&mut Vec<u8>) -> R,
    ) -> R {
        if queue.capacity() > 0 {
            return write(queue);
        }
        let mut buffer = self.take();
        let done = write(&mut buffer);
        if buffer.is_empty() {
            self.recycle(buffer);
        } else {
            *queue = buffer;
        }
        done
    }

    /// Returns an empty buffer.
    pub fn take(&mut self) -> Vec<u8> {
        self.0.pop().unwrap_or_default()
    }

    /// Keeps a buffer for the next use.
    #[inline(always)]
    pub fn recycle(&mut self, mut buffer: Vec<u8>) {
        if (1..=MAX_CAPACITY).contains(&buffer.capacity()) && self.0.len() < MAX_BUFFERS {
            buffer.clear();
            self.0.push(buffer);
        }
    }
}
