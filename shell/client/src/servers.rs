//! The client's list of API servers, and failover between them.

use tokio::sync::watch;

/// URLs of servers that share their state; the first is asked. Clones share the list.
#[derive(Clone, Debug)]
pub(crate) struct Servers(watch::Sender<Vec<String>>);

/// The server that is asked now.
#[derive(Debug)]
pub(crate) struct Current {
    servers: Servers,
    pub(crate) url: String,
    /// How many there were to choose from.
    pub(crate) among: usize,
}

fn parse(urls: &str) -> Vec<String> {
    urls.split(',').map(|url| url.trim_end_matches('/').to_owned()).collect()
}

impl Servers {
    /// Of URLs with commas between them.
    pub(crate) fn new(urls: &str) -> Self {
        Self(watch::Sender::new(parse(urls)))
    }

    /// Replaces the list; the current server stays so if it is in it.
    pub(crate) fn set(&self, urls: &str) {
        self.0.send_modify(|known| {
            let mut new = parse(urls);
            let current = new.iter().position(|url| *url == known[0]);
            new.rotate_left(current.unwrap_or(0));
            *known = new;
        });
    }

    pub(crate) fn current(&self) -> Current {
        let known = self.0.borrow();
        Current { servers: self.clone(), url: known[0].clone(), among: known.len() }
    }
}

impl Current {
    /// Goes on to the next server, unless another request has done that already.
    pub(crate) fn fail_over(&self) {
        self.servers.0.send_modify(|known| {
            if known[0] == self.url {
                known.rotate_left(1);
            }
        });
    }

    /// Returns when a server that was the only one is so no more.
    pub(crate) async fn gets_alternatives(&self) {
        let mut known = self.servers.0.subscribe();
        known.wait_for(|known| self.among == 1 && known.len() > 1).await.ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_failovers_advance_once_and_updates_keep_the_server() {
        let servers = Servers::new("a,b/,c");
        [servers.current(), servers.current()].iter().for_each(Current::fail_over);
        assert_eq!(servers.current().url, "b");
        servers.set("a,d,b");
        assert_eq!(servers.current().url, "b");
        servers.current().fail_over();
        assert_eq!(servers.current().url, "a");
    }
}
