//! The etcd-client program of `compat/run languages`. See compat/python/languages.py for its
//! commands.
//!
//! etcd-client reconnects, and logs in again if a call is rejected, but does not resume streams.
//! After an error, this program therefore refreshes its token and opens the stream again.

use std::collections::HashMap;
use std::time::Duration;

use etcd_client::{Client, ConnectOptions, Error, LockOptions, PutOptions, WatchOptions};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::sleep;

const LEASE_TTL: u64 = 30;

#[derive(Clone)]
struct Holder {
    id: String,
    client: Client,
    key: String,
}

impl Holder {
    async fn run(self, verb: String) {
        let key = self.key.as_str();
        match verb.as_str() {
            "put" => match self.client.clone().put(key, key, None).await {
                Ok(_) => println!("{} done", self.id),
                Err(error) => self.log(&error),
            },
            "watch" => self.watch().await,
            "lease" => {
                let options = Some(PutOptions::new().with_lease(self.keep_lease().await));
                self.repeat(async |client| client.put(key, key, options.clone()).await).await;
                println!("{} held", self.id);
            }
            "lock" => {
                let options = Some(LockOptions::new().with_lease(self.keep_lease().await));
                self.repeat(async |client| client.lock(key, options.clone()).await).await;
                println!("{} held", self.id);
            }
            _ => panic!("unknown command {verb}"),
        }
    }

    async fn watch(&self) {
        let mut revision = 1;
        self.repeat(async |client| {
            let options = WatchOptions::new().with_start_revision(revision);
            let mut stream = client.watch(self.key.as_str(), Some(options)).await?;
            while let Some(response) = stream.message().await? {
                if response.canceled() {
                    return Err(Error::WatchError(response.cancel_reason().into()));
                }
                for kv in response.events().iter().filter_map(|event| event.kv()) {
                    revision = kv.mod_revision() + 1;
                    println!("{} {}", self.id, kv.version());
                }
            }
            Err(Error::WatchError("the stream has ended".into()))
        })
        .await
    }

    async fn keep_lease(&self) -> i64 {
        let grant = self.repeat(async |client| client.lease_grant(LEASE_TTL as i64, None).await);
        let lease = grant.await.id();
        spawn_local(self.clone().renew(lease));
        lease
    }

    async fn renew(self, lease: i64) {
        self.repeat(async |client| {
            // Opening the stream also renews the lease.
            let (mut keeper, mut responses) = client.lease_keep_alive(lease).await?;
            loop {
                println!("{} renewed", self.id);
                sleep(Duration::from_secs(LEASE_TTL / 3)).await;
                keeper.keep_alive().await?;
                match responses.message().await? {
                    Some(response) if response.ttl() > 0 => {}
                    Some(_) => return Ok(()),
                    None => return Err(Error::LeaseKeepAliveError("the stream has ended".into())),
                }
            }
        })
        .await
    }

    async fn repeat<T>(&self, mut call: impl AsyncFnMut(&mut Client) -> Result<T, Error>) -> T {
        let mut client = self.client.clone();
        loop {
            match call(&mut client).await {
                Ok(result) => return result,
                Err(error) => self.log(&error),
            }
            sleep(Duration::from_millis(500)).await;
            if let Err(error) = client.refresh_token().await {
                self.log(&error);
            }
        }
    }

    fn log(&self, error: &Error) {
        println!("{} error {}", self.id, error.to_string().replace('\n', " "));
    }
}

async fn serve() -> Result<(), Error> {
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    let mut clients = HashMap::new();
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let words: Vec<String> = line.split(' ').map(String::from).collect();
        let [id, user, verb, key] = words.try_into().expect("a command has four words");
        if !clients.contains_key(&user) {
            let options =
                ConnectOptions::new().with_user(&user, "pw").with_auto_token_refresh(true);
            clients.insert(user.clone(), Client::connect(&endpoints, Some(options)).await?);
        }
        spawn_local(Holder { id, client: clients[&user].clone(), key }.run(verb));
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    LocalSet::new().run_until(serve()).await
}
