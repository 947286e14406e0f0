//! Bounds the commands that run on after their clients have closed.
//!
//! Each costs this process a task and a few descriptors, and one such as `tail -f` never ends.

use std::sync::Mutex;

use knarr_os::sync::lock;
use tokio::sync::oneshot;

/// The most such commands in one container.
const MAX_PER_CONTAINER: usize = 32;

/// The detached commands by their containers' IDs, oldest first.
#[derive(Default)]
pub(super) struct DetachedCommands(Mutex<Vec<(String, oneshot::Sender<()>)>>);

impl DetachedCommands {
    /// Counts a command until the result is dropped. The result completes when the command has to
    /// make room for a newer one.
    pub(super) fn add(&self, container: &str) -> oneshot::Receiver<()> {
        let mut commands = lock(&self.0);
        commands.retain(|(_, command)| !command.is_closed());

        let count = commands.iter().filter(|(id, _)| id == container).count();
        if count >= MAX_PER_CONTAINER
            && let Some(oldest) = commands.iter().position(|(id, _)| id == container)
        {
            commands.remove(oldest);
        }

        let (sender, displaced) = oneshot::channel();
        commands.push((container.to_owned(), sender));
        displaced
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    fn is_displaced(command: &mut oneshot::Receiver<()>) -> bool {
        command.try_recv() == Err(TryRecvError::Closed)
    }

    #[test]
    fn only_the_oldest_command_of_a_full_container_is_displaced() {
        let commands = DetachedCommands::default();
        let mut other = commands.add("other");
        let mut running = Vec::from_iter((0..MAX_PER_CONTAINER).map(|_| commands.add("full")));

        // One that has ended leaves room.
        running.pop();
        running.push(commands.add("full"));
        assert!(!running.iter_mut().any(is_displaced));

        running.push(commands.add("full"));
        assert!(is_displaced(&mut running[0]));
        assert!(!running[1..].iter_mut().any(is_displaced) && !is_displaced(&mut other));
    }
}
