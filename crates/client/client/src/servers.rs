//! The client's list of API servers, and failover between them.

use tokio::sync::watch;

/// The URLs of one cluster's API servers. The first is current. Clones share the list.
#[derive(Clone, Debug)]
pub(crate) struct Servers(watch::Sender<Vec<String>>);

#[derive(Debug)]
pub(crate) struct Current {
    servers: Servers,
    pub(crate) url: String,
    /// The number of servers at the time this one was chosen.
    pub(crate) server_count: usize,
}

fn parse(urls: &str) -> Vec<String> {
    urls.split(',').map(|url| url.trim_end_matches('/').to_owned()).collect()
}

impl Servers {
    /// Parses comma-separated URLs.
    pub(crate) fn new(urls: &str) -> Self {
        Self(watch::Sender::new(parse(urls)))
    }

    /// Replaces the list, keeping the current server if it is in it.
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
        Current { servers: self.clone(), url: known[0].clone(), server_count: known.len() }
    }
}

impl Current {
    /// Switches to the next server, unless another request has already done so.
    pub(crate) fn fail_over(&self) {
        self.servers.0.send_modify(|known| {
            if known[0] == self.url {
                known.rotate_left(1);
            }
        });
    }

    /// Completes when a list of one server gains others.
    pub(crate) async fn gets_alternatives(&self) {
        let mut known = self.servers.0.subscribe();
        known.wait_for(|known| self.server_count == 1 && known.len() > 1).await.ok();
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
