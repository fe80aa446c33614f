//! Keeps two watches and a lease open with etcd-client. See ../../../holders.py.

use etcd_client::{
    Certificate, Client, ConnectOptions, Error, Identity, PutOptions, TlsOptions, WatchOptions,
};
use std::{env, fs, time::Duration};
use tokio::time::sleep;

const PAUSE: Duration = Duration::from_secs(5);

async fn watch(client: &mut Client) -> Result<(), Error> {
    let options = WatchOptions::new().with_start_revision(1);
    let mut stream = client.watch("a", Some(options.clone())).await?;
    stream.watch("b", Some(options)).await?;
    while let Some(response) = stream.message().await? {
        for kv in response.events().iter().filter_map(|event| event.kv()) {
            println!("event {} {}", kv.key_str()?, kv.value_str()?);
        }
    }
    Ok(())
}

async fn renew(client: &mut Client, lease: i64) -> Result<(), Error> {
    let (mut keeper, mut responses) = client.lease_keep_alive(lease).await?;
    loop {
        keeper.keep_alive().await?;
        responses.message().await?;
        sleep(PAUSE).await;
    }
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut options = ConnectOptions::new();
    if env::var("ETCDCTL_CACERT").is_ok() {
        let read = |name| fs::read(env::var(name).unwrap()).unwrap();
        let tls = TlsOptions::new()
            .ca_certificate(Certificate::from_pem(read("ETCDCTL_CACERT")))
            .identity(Identity::from_pem(read("ETCDCTL_CERT"), read("ETCDCTL_KEY")));
        options = options.with_tls(tls);
    }
    let urls = env::args().nth(1).unwrap();
    let mut client = Client::connect(urls.split(',').collect::<Vec<_>>(), Some(options)).await?;
    let lease = client.lease_grant(60, None).await?.id();
    client.put("lease/rust", "", Some(PutOptions::new().with_lease(lease))).await?;
    let mut watching = client.clone();
    tokio::spawn(async move {
        loop {
            let end = watch(&mut watching).await;
            println!("error a {end:?}");
            sleep(PAUSE).await;
        }
    });
    loop {
        let end = renew(&mut client, lease).await;
        println!("error lease {end:?}");
        sleep(PAUSE).await;
    }
}
