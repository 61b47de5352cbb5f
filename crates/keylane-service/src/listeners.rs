//! The settings `[admin]` and `[probes]`, and their two listeners.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

use serde::Deserialize;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::admin::{Token, is_origin};
use crate::server::serve;
use crate::{Admin, Error, Settings};

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct AdminTable {
    address: Option<String>,
    token: Option<String>,
    token_file: Option<PathBuf>,
    hosts: Vec<String>,
    origins: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct ProbesTable {
    address: Option<String>,
}

/// The configured listeners. `L` is a list of addresses before binding, and a socket afterwards.
pub(crate) struct Listeners<L> {
    admin: Option<L>,
    probes: Option<L>,
    token: Option<Token>,
    hosts: Vec<String>,
    origins: Vec<String>,
}

impl Listeners<Vec<SocketAddr>> {
    pub(crate) fn read(settings: &mut Settings) -> Result<Self, Error> {
        settings.built_in("admin.address", "127.0.0.1:9465");
        settings.built_in("probes.address", "0.0.0.0:9464");
        let table: AdminTable = settings.take("admin")?.unwrap_or_default();
        let probes: ProbesTable = settings.take("probes")?.unwrap_or_default();
        let resolve = |name, address: Option<String>| {
            let resolved = address.map(|address| address.to_socket_addrs().map(Vec::from_iter));
            resolved.transpose().map_err(|error| settings.invalid(name, error))
        };
        let token = token(&table, settings)?;
        let admin = resolve("admin.address", table.address)?;
        if token.is_none() && admin.iter().flatten().any(|address| !address.ip().is_loopback()) {
            let problem = "an address other than loopback requires admin.token or admin.token_file";
            return Err(settings.invalid("admin.address", problem));
        }
        let probes = resolve("probes.address", probes.address)?;
        if let Some(origin) = table.origins.iter().find(|origin| !is_origin(origin)) {
            let problem = format!("{origin:?} is not an origin such as https://ops.example.com");
            return Err(settings.invalid("admin.origins", problem));
        }
        for (name, list) in [("admin.origins", &table.origins), ("admin.hosts", &table.hosts)] {
            if token.is_none() && admin.is_some() && !list.is_empty() {
                let problem = "requires admin.token or admin.token_file, because a reverse proxy \
                               makes every client look local";
                return Err(settings.invalid(name, problem));
            }
        }
        Ok(Self { admin, probes, token, hosts: table.hosts, origins: table.origins })
    }

    pub(crate) fn bind(self, settings: &Settings) -> Result<Listeners<TcpListener>, Error> {
        let bind = |name, addresses: Option<Vec<SocketAddr>>| {
            let Some(addresses) = addresses else { return Ok(None) };
            let bound = std::net::TcpListener::bind(&addresses[..]).and_then(|listener| {
                listener.set_nonblocking(true)?;
                TcpListener::from_std(listener)
            });
            let operation = || settings.invalid(name, format!("listen on {addresses:?}"));
            bound.map(Some).map_err(|error| Error::start(operation().to_string(), error))
        };
        let admin = bind("admin.address", self.admin)?;
        let probes = bind("probes.address", self.probes)?;
        Ok(Listeners { admin, probes, token: self.token, hosts: self.hosts, origins: self.origins })
    }
}

fn token(table: &AdminTable, settings: &Settings) -> Result<Option<Token>, Error> {
    let (name, token) = match (&table.token, &table.token_file) {
        (None, None) => return Ok(None),
        (Some(token), None) => ("admin.token", Token::checked(token)),
        (None, Some(file)) => ("admin.token_file", Token::from_file(file)),
        _ => return Err(settings.invalid("admin.token", "conflicts with admin.token_file")),
    };
    token.map(Some).map_err(|error| settings.invalid(name, error))
}

impl Listeners<TcpListener> {
    pub(crate) fn restrict(&self, admin: Admin) -> Admin {
        let admin = self.token.iter().cloned().fold(admin, Admin::with_token);
        let admin = self.origins.iter().fold(admin, Admin::allow_origin);
        self.hosts.iter().fold(admin, Admin::allow_host)
    }

    /// Starts the servers, and returns the addresses of the admin API and the probes.
    pub(crate) fn serve(
        self,
        admin: &Admin,
        servers: &mut JoinSet<()>,
    ) -> (Option<SocketAddr>, Option<SocketAddr>) {
        let mut start = |listener: TcpListener, router| {
            let address = listener.local_addr().ok();
            servers.spawn(serve(listener, router));
            address
        };
        let api = self.admin.and_then(|listener| start(listener, admin.router()));
        let probes = self.probes.and_then(|listener| start(listener, admin.probes()));
        api.inspect(|address| log::info!("admin API: http://{address}/"));
        probes.inspect(|address| log::info!("probes: http://{address}/health"));
        (api, probes)
    }
}
