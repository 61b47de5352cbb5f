//! An Apache Kafka broker for tests: one KRaft node on loopback, without Docker.
//!
//! The jars are fetched once with `mvn`, and all brokers share them. Everything else is in each
//! broker's own folder: data, configuration, certificate, log and process id. A stop keeps the
//! data, so a following [`up`] is a restart. Delete the folder to get an empty broker.
//!
//! The broker has a plaintext listener, and three TLS listeners with a self-signed certificate:
//! without authentication, with SASL, and with client certificates. A Kerberos server runs in the
//! same process.

use std::fmt;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::jvm::{Server, check_java, create_folder, read, run, write};
use super::ports::free_ports;
use super::{KafkaVersion, maven, remove};

pub(super) mod cluster;

const POM: &str = include_str!("kafka/pom.xml");
const PROPERTIES: &str = include_str!("kafka/server.properties");
const KERBEROS: &str = include_str!("kafka/krb5.conf");
/// The source of the Java program that starts the broker and the Kerberos server.
const PROGRAM: &str = include_str!("kafka/KafkaWithKerberos.java");
const PROGRAM_NAME: &str = "KafkaWithKerberos.java";
/// A cluster's id is 16 bytes in base64: "keylane-broker-0".
const CLUSTER_ID: &str = "a2V5bGFuZS1icm9rZXItMA";
/// The SASL user name.
const USER: &str = "keylane";
/// The password of the SASL user and of the keystore. It is not secret, but Java requires a
/// password.
const PASSWORD: &str = "keylane";
/// The main class of `keytool`. Every Java installation has it, though not always its launcher.
const KEYTOOL: &str = "java.base/sun.security.tools.keytool.Main";

/// The addresses and the process of a running broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Running {
    /// The `bootstrap.servers` of the plaintext listener.
    pub servers: String,
    /// The TLS listeners, or `None` if the folder's configuration is too old to have them.
    pub tls: Option<Tls>,
    /// The broker's process id.
    pub pid: u32,
}

/// The addresses and client files of a broker's TLS listeners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// The `bootstrap.servers` for `security.protocol=ssl` without authentication.
    pub servers: String,
    /// The value of `ssl.ca.location`.
    pub certificate: PathBuf,
    /// The `bootstrap.servers` for `security.protocol=sasl_ssl`.
    pub login: String,
    /// The `bootstrap.servers` for clients that present a certificate.
    pub mutual: String,
    /// The value of `ssl.keystore.location`, for clients that present a certificate.
    pub keystore: PathBuf,
    /// The value of `KRB5_CONFIG`, for clients that log in with Kerberos.
    pub kerberos: PathBuf,
    /// The folder with the Kerberos keytabs: `keylane.keytab`, and `old.keytab`, which is refused.
    pub keytabs: PathBuf,
}

impl fmt::Display for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { servers, certificate, login, mutual, keystore, kerberos, keytabs } = self;
        let certificate = certificate.display();
        writeln!(f, "through TLS, with ssl.ca.location={certificate}:")?;
        writeln!(f, "  {servers}  security.protocol=ssl")?;
        writeln!(
            f,
            "  {login}  security.protocol=sasl_ssl, sasl.username={USER}, sasl.password={PASSWORD}, \
             sasl.mechanism=PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512; or OAUTHBEARER with any token \
             (enable.sasl.oauthbearer.unsecure.jwt=true)"
        )?;
        writeln!(
            f,
            "  {login}  security.protocol=sasl_ssl, sasl.mechanism=GSSAPI, \
             sasl.kerberos.min.time.before.relogin=0; and in the environment KRB5_CONFIG={} \
             KRB5_CLIENT_KTNAME={}",
            kerberos.display(),
            keytabs.join("keylane.keytab").display()
        )?;
        write!(
            f,
            "  {mutual}  security.protocol=ssl, ssl.keystore.location={}, \
             ssl.keystore.password={PASSWORD}",
            keystore.display()
        )
    }
}

/// How long commits are kept, in minutes: Kafka's default, a week.
pub(super) const RETENTION: u32 = 7 * 24 * 60;

/// Starts the broker in `dir` with the jars in `jars`, unless it is running, and waits until it
/// responds. A new broker keeps commits for `retention` minutes.
///
/// # Errors
///
/// Returns a message that names the missing tool (Java or Maven), or the failure and its log file.
pub(super) fn up(
    dir: &Path,
    jars: &Path,
    version: KafkaVersion,
    retention: u32,
) -> Result<Running, String> {
    if let Some(running) = status(dir)? {
        return Ok(running);
    }
    let (folder, jars) = (Folder(create_folder(dir)?), Jars(create_folder(jars)?));
    check_java()?;
    jars.fetch(version)?;
    folder.configure(&jars, retention)?;
    folder.start(&jars)
}

/// The process of the broker in `dir`.
pub(super) fn server(dir: &Path) -> Server {
    Server::new(dir, "broker", PROGRAM_NAME)
}

/// Deletes the data of the stopped broker in `dir`. The configuration is deleted first, because its
/// absence makes [`up`] format the folder again.
///
/// # Errors
///
/// A file could not be removed.
pub(super) fn empty(dir: &Path) -> Result<(), String> {
    let folder = Folder(dir.to_owned());
    match fs::remove_file(folder.properties()) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(format!("remove {}: {error}", folder.properties().display()));
        }
        _ => {}
    }
    remove(&folder.data()).and_then(|()| remove(&dir.join("kerberos")))
}

/// Returns the broker that runs in `dir`, if any.
///
/// # Errors
///
/// The folder's process id file or configuration is invalid.
pub(super) fn status(dir: &Path) -> Result<Option<Running>, String> {
    server(dir).pid()?.map(|pid| Folder(dir.to_owned()).running(pid)).transpose()
}

/// Returns the data folder of the broker in `dir`, which has one subfolder per partition.
pub(super) fn data(dir: &Path) -> PathBuf {
    dir.join("data")
}

/// Copies the jars of the usual version to this folder.
pub(super) fn fetch(folder: &Path) -> Result<(), String> {
    Jars(create_folder(folder)?).fetch(KafkaVersion::default())
}

/// The folder with Kafka's jars.
struct Jars(PathBuf);

impl Jars {
    fn fetch(&self, version: KafkaVersion) -> Result<(), String> {
        if maven::fetch(&self.0, &POM.replace("KAFKA_VERSION", version.name()), "Kafka's")? {
            let _ = fs::remove_file(self.classes());
        }
        Ok(())
    }

    /// Returns the path of Java's class data sharing archive, which cuts the start-up time by a
    /// third.
    fn classes(&self) -> PathBuf {
        self.0.join("classes.jsa")
    }

    fn java(&self, megabytes: u32) -> Command {
        let mut java = Command::new("java");
        java.args(["-Xms64m", &format!("-Xmx{megabytes}m"), "-XX:+UseSerialGC"]);
        java.args(["-Dlog4j2.level=WARN", "-cp"]).arg(self.0.join("lib").join("*"));
        java
    }
}

/// The folder with one broker's configuration, data and log.
struct Folder(PathBuf);

impl Folder {
    fn properties(&self) -> PathBuf {
        self.0.join("server.properties")
    }

    fn keystore(&self) -> PathBuf {
        self.0.join("tls.p12")
    }

    fn data(&self) -> PathBuf {
        data(&self.0)
    }

    fn certificate(&self) -> PathBuf {
        self.0.join("tls.pem")
    }

    fn kerberos(&self) -> PathBuf {
        self.0.join("krb5.conf")
    }

    /// Configures and formats the broker once. Ports are kept, so a restarted broker has its old
    /// address.
    fn configure(&self, jars: &Jars, retention: u32) -> Result<(), String> {
        // A folder without a Kerberos configuration is outdated, and is configured again.
        if self.properties().exists() && self.kerberos().exists() {
            return Ok(());
        }
        self.make_certificate()?;
        let [broker, tls, login, mutual, controller, kerberos] = free_ports()?;
        let kerberos = kerberos.to_string();
        write(&self.kerberos(), &KERBEROS.replace("{kerberos}", &kerberos))?;
        let text = PROPERTIES
            .replace("{port}", &broker.to_string())
            .replace("{tls}", &tls.to_string())
            .replace("{login}", &login.to_string())
            .replace("{mutual}", &mutual.to_string())
            .replace("{controller}", &controller.to_string())
            .replace("{kerberos}", &kerberos)
            .replace("{folder}", &self.0.display().to_string())
            .replace("{keystore}", &self.keystore().display().to_string())
            .replace("{certificate}", &self.certificate().display().to_string())
            .replace("{password}", PASSWORD)
            .replace("{retention}", &retention.to_string())
            .replace("{data}", &self.data().display().to_string());
        write(&self.0.join("new.properties"), &text)?;
        let mut format = jars.java(128);
        format.current_dir(&self.0);
        format.args(["kafka.tools.StorageTool", "format", "--ignore-formatted"]);
        format.args(["-t", CLUSTER_ID, "-c"]).arg(self.0.join("new.properties"));
        for mechanism in ["SCRAM-SHA-256", "SCRAM-SHA-512"] {
            let user = format!("{mechanism}=[name={USER},password={PASSWORD}]");
            format.args(["--add-scram", &user]);
        }
        run(&mut format, "Kafka's storage is formatted with Java")?;
        fs::rename(self.0.join("new.properties"), self.properties())
            .map_err(|e| format!("rename the configuration: {e}"))
    }

    fn make_certificate(&self) -> Result<(), String> {
        // Remove the keystore that a failed attempt may have left.
        let _ = fs::remove_file(self.keystore());
        let keytool = |arguments: &[&str]| {
            let mut keytool = Command::new("java");
            keytool.args(["-m", KEYTOOL]).args(arguments).args(["-alias", "broker"]);
            keytool.args(["-storepass", PASSWORD, "-keystore"]).arg(self.keystore());
            keytool
        };
        let mut make = keytool(&["-genkeypair", "-storetype", "PKCS12", "-keyalg", "EC"]);
        make.args(["-groupname", "secp256r1", "-validity", "3650", "-dname", "CN=127.0.0.1"]);
        run(make.args(["-ext", "san=ip:127.0.0.1,dns:localhost"]), "make a key with Java")?;
        let mut export = keytool(&["-exportcert", "-rfc"]);
        export.arg("-file").arg(self.certificate());
        run(&mut export, "write the broker's certificate with Java")
    }

    fn start(&self, jars: &Jars) -> Result<Running, String> {
        let program = self.0.join(PROGRAM_NAME);
        write(&program, PROGRAM)?;
        let mut broker = jars.java(256);
        // The first broker that exits cleanly writes the class data sharing archive, and later
        // brokers use it.
        let classes = jars.classes();
        let option = if classes.exists() { "SharedArchiveFile" } else { "ArchiveClassesAtExit" };
        broker.arg(format!("-XX:{option}={}", classes.display()));
        broker.arg(format!("-Djava.security.krb5.conf={}", self.kerberos().display()));
        broker.arg(program).arg(self.properties()).current_dir(&self.0);
        let (server, address) = (server(&self.0), self.running(0)?.servers);
        let _ = fs::remove_file(server.log());
        server.spawn(&mut broker)?;
        self.running(server.wait_until(|| answers(&address))?)
    }

    /// Reads the addresses of the broker with this process id from its configuration.
    fn running(&self, pid: u32) -> Result<Running, String> {
        let path = self.properties();
        let text = read(&path)?;
        let port = port_of(&text, "PLAINTEXT");
        let port = port.ok_or_else(|| format!("{} names no port", path.display()))?;
        let at = |listener| port_of(&text, listener).map(address);
        let tls = at("TLS").zip(at("LOGIN")).zip(at("MUTUAL"));
        let tls = tls.map(|((servers, login), mutual)| {
            let (certificate, keystore) = (self.certificate(), self.keystore());
            let (kerberos, keytabs) = (self.kerberos(), self.0.join("kerberos"));
            Tls { servers, certificate, login, mutual, keystore, kerberos, keytabs }
        });
        Ok(Running { servers: address(port), tls, pid })
    }
}

fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

/// Returns the port of a listener in a generated configuration.
fn port_of(properties: &str, listener: &str) -> Option<u16> {
    let mut lines = properties.lines();
    let all = lines.find_map(|line| line.strip_prefix("advertised.listeners="))?;
    let one = all.split(',').find_map(|one| one.strip_prefix(listener)?.strip_prefix("://"))?;
    one.rsplit(':').next()?.trim().parse().ok()
}

/// Returns whether a Kafka broker at this address responds to an ApiVersions request.
fn answers(servers: &str) -> bool {
    let ask = || -> std::io::Result<bool> {
        let address = servers.parse::<SocketAddr>().map_err(std::io::Error::other)?;
        let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
        stream.set_read_timeout(Some(Duration::from_secs(2)))?;
        stream.write_all(&API_VERSIONS)?;
        let mut head = [0; 8];
        stream.read_exact(&mut head)?;
        Ok(head[4..] == CORRELATION)
    };
    ask().unwrap_or(false)
}

const CORRELATION: [u8; 4] = *b"lane";
/// Length 10; request 18 (ApiVersions) in version 0; correlation id; no client id.
const API_VERSIONS: [u8; 14] = {
    let [a, b, c, d] = CORRELATION;
    [0, 0, 0, 10, 0, 18, 0, 0, a, b, c, d, 0xff, 0xff]
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_is_read_back_from_the_configuration() {
        let text = PROPERTIES.replace("{port}", "12345").replace("{tls}", "12346");
        assert_eq!(port_of(&text, "PLAINTEXT"), Some(12_345));
        assert_eq!(port_of(&text, "TLS"), Some(12_346));
        let plain = "advertised.listeners=PLAINTEXT://127.0.0.1:9092";
        assert_eq!((port_of(plain, "PLAINTEXT"), port_of(plain, "TLS")), (Some(9_092), None));
        assert_eq!(port_of("listeners=x", "PLAINTEXT"), None);
    }
}
