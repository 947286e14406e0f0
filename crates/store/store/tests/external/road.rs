//! A fault-injecting TCP proxy to an etcd: it can drop responses, and cut and restore connections.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The fault that the proxy injects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// Requests arrive, but responses are dropped.
    LosesAnswers,
    /// Low bandwidth for responses.
    Narrow,
    /// Every answer takes longer than the first timeout.
    Slow,
    /// A connection stalls once it has carried this many bytes in one direction.
    StallsAfter(usize),
    /// A connection has stalled, and resumes with the next state.
    Stalled,
    Cut,
}

/// A proxy that listens at `endpoint`.
pub struct Road {
    pub endpoint: String,
    state: Arc<watch::Sender<State>>,
    _tasks: JoinSet<()>,
}

impl Road {
    /// Starts a proxy to `http://HOST:PORT`.
    pub async fn to(endpoint: &str) -> Self {
        let target = endpoint.trim_start_matches("http://").to_owned();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(watch::Sender::new(State::Open));

        let mut tasks = JoinSet::new();
        let seen = state.clone();
        tasks.spawn(async move {
            loop {
                let (here, _) = listener.accept().await.unwrap();
                if *seen.borrow() != State::Cut {
                    tokio::spawn(carry(here, target.clone(), seen.clone()));
                }
            }
        });
        Self { endpoint, state, _tasks: tasks }
    }

    pub fn lose_answers(&self) {
        self.state.send_replace(State::LosesAnswers);
    }

    pub fn narrow(&self) {
        self.state.send_replace(State::Narrow);
    }

    pub fn slow(&self) {
        self.state.send_replace(State::Slow);
    }

    pub fn stall_after(&self, bytes: usize) {
        self.state.send_replace(State::StallsAfter(bytes));
    }

    /// Waits until the limit of [`Self::stall_after`] is reached.
    pub async fn stalled(&self) {
        let mut states = self.state.subscribe();
        let stalled = states.wait_for(|state| *state == State::Stalled);
        let is_stalled = tokio::time::timeout(Duration::from_secs(60), stalled).await.is_ok();
        assert!(is_stalled, "no connection has stalled");
    }

    pub fn cut(&self) {
        self.state.send_replace(State::Cut);
    }

    /// Closes all connections, and then accepts new ones.
    pub async fn interrupt(&self) {
        self.cut();
        // Each connection has a receiver until it is closed.
        self.state.closed().await;
        self.open();
    }

    pub fn open(&self) {
        self.state.send_replace(State::Open);
    }
}

/// Proxies a connection until it is cut.
async fn carry(here: TcpStream, target: String, state: Arc<watch::Sender<State>>) {
    let there = TcpStream::connect(target).await.unwrap();
    let (from, back) = here.into_split();
    let (answers, to) = there.into_split();
    let mut cut = state.subscribe();
    tokio::select! {
        _ = cut.wait_for(|state| *state == State::Cut) => {}
        () = copy(from, to, |_| Some(Duration::ZERO), &state) => {}
        () = copy(answers, back, State::takes, &state) => {}
    }
}

impl State {
    /// The delay per response byte; `None` if responses are dropped.
    fn takes(self) -> Option<Duration> {
        match self {
            Self::Open | Self::Slow | Self::StallsAfter(_) | Self::Stalled | Self::Cut => {
                Some(Duration::ZERO)
            }
            Self::Narrow => Some(Duration::from_micros(10)),
            Self::LosesAnswers => None,
        }
    }
}

async fn stall(state: &watch::Sender<State>) {
    let mut states = state.subscribe();
    state.send_replace(State::Stalled);
    // A cut connection must not resume.
    states.wait_for(|state| !matches!(state, State::Stalled | State::Cut)).await.unwrap();
}

async fn copy(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay_per_byte: fn(State) -> Option<Duration>,
    state: &watch::Sender<State>,
) {
    let (send, mut pieces) = tokio::sync::mpsc::unbounded_channel();
    let read = async move {
        let mut buffer = vec![0; 64 << 10];
        let mut carried = 0;
        while let Ok(read @ 1..) = from.read(&mut buffer).await {
            let now = *state.borrow();
            if let State::StallsAfter(limit) = now {
                carried += read;
                if carried > limit {
                    stall(state).await;
                }
            }

            let Some(time) = delay_per_byte(now) else { continue };
            tokio::time::sleep(time * u32::try_from(read).unwrap()).await;
            let latency = Duration::from_millis(if now == State::Slow { 350 } else { 0 });
            send.send((tokio::time::Instant::now() + latency, buffer[..read].to_vec())).ok();
        }
    };

    let write = async move {
        while let Some((due, bytes)) = pieces.recv().await {
            tokio::time::sleep_until(due).await;
            if to.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };

    tokio::join!(read, write);
}
