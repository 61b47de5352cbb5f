import java.io.FileReader;
import java.io.IOException;
import java.net.URI;
import java.net.URLDecoder;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.security.GeneralSecurityException;
import java.security.MessageDigest;
import java.util.Base64;
import java.util.HexFormat;
import java.util.Properties;
import java.util.Set;
import java.util.TreeMap;
import java.util.stream.Collectors;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;
import javax.security.auth.callback.Callback;
import javax.security.auth.callback.UnsupportedCallbackException;
import org.apache.kafka.common.security.oauthbearer.OAuthBearerToken;
import org.apache.kafka.common.security.oauthbearer.OAuthBearerValidatorCallback;
import org.apache.kafka.common.security.oauthbearer.internals.unsecured.OAuthBearerUnsecuredValidatorCallbackHandler;
import org.apache.kerby.kerberos.kerb.server.KdcConfigKey;
import org.apache.kerby.kerberos.kerb.server.SimpleKdcServer;

/**
 * Kafka's broker and, in the same process, the Kerberos server that it and its clients ask. Argument:
 * the broker's configuration. The keys lie in the folder "kerberos" beside it.
 */
class KafkaWithKerberos {
    public static void main(String[] args) throws Exception {
        var properties = new Properties();
        try (var file = new FileReader(args[0])) {
            properties.load(file);
        }
        // Starting the server names a configuration of its own for clients.
        String clients = System.getProperty("java.security.krb5.conf");
        startKerberos(properties, Path.of(args[0]).resolveSibling("kerberos"));
        System.setProperty("java.security.krb5.conf", clients);
        Tokens.logins = Path.of(args[0]).resolveSibling("kerberos").resolve("iam-logins");
        // Kafka loads the handler through it.
        Thread.currentThread().setContextClassLoader(Tokens.class.getClassLoader());
        String handler = "listener.name.login.oauthbearer.sasl.server.callback.handler.class=";
        kafka.Kafka.main(new String[] {args[0], "--override", handler + Tokens.class.getName()});
    }

    /** Accepts tokens without a signature, and those for Amazon MSK whose secret is "secret-of-ID". */
    public static class Tokens extends OAuthBearerUnsecuredValidatorCallbackHandler {
        /** Lists the id of each accepted MSK token. */
        static Path logins;

        record Session(String value, Set<String> scope, long lifetimeMs, String principalName,
                Long startTimeMs) implements OAuthBearerToken {}

        @Override
        public void handle(Callback[] callbacks) throws UnsupportedCallbackException {
            if (!(callbacks[0] instanceof OAuthBearerValidatorCallback login) || login.tokenValue().contains(".")) {
                super.handle(callbacks);
                return;
            }
            try {
                String id = verify(URI.create(new String(Base64.getUrlDecoder().decode(login.tokenValue()))));
                Files.writeString(logins, id + "\n", StandardOpenOption.CREATE, StandardOpenOption.APPEND);
                long now = System.currentTimeMillis();
                login.token(new Session(login.tokenValue(), Set.of(), now + 3_000, "keylane", now));
            } catch (GeneralSecurityException | IOException | RuntimeException error) {
                login.error("invalid_token", null, null);
            }
        }

        /** Checks a URL's Signature Version 4, and returns the id of its key. */
        static String verify(URI url) throws GeneralSecurityException {
            var query = new TreeMap<String, String>();
            for (String pair : url.getRawQuery().split("&")) {
                query.put(pair.split("=")[0], pair.split("=")[1]);
            }
            String signature = query.remove("X-Amz-Signature");
            query.remove("User-Agent");
            String[] signer = URLDecoder.decode(query.get("X-Amz-Credential"), StandardCharsets.UTF_8).split("/", 2);
            String sorted = query.entrySet().stream().map(Object::toString).collect(Collectors.joining("&"));
            String request = String.join("\n", "GET", "/", sorted, "host:" + url.getHost(), "", "host", hash(""));
            byte[] key = ("AWS4secret-of-" + signer[0]).getBytes();
            for (String part : signer[1].split("/")) {
                key = mac(key, part);
            }
            key = mac(key, String.join("\n", "AWS4-HMAC-SHA256", query.get("X-Amz-Date"), signer[1], hash(request)));
            if (!HexFormat.of().formatHex(key).equals(signature)) {
                throw new GeneralSecurityException("the signature differs");
            }
            return signer[0];
        }

        static String hash(String text) throws GeneralSecurityException {
            return HexFormat.of().formatHex(MessageDigest.getInstance("SHA-256").digest(text.getBytes()));
        }

        static byte[] mac(byte[] key, String text) throws GeneralSecurityException {
            Mac mac = Mac.getInstance("HmacSHA256");
            mac.init(new SecretKeySpec(key, "HmacSHA256"));
            return mac.doFinal(text.getBytes());
        }
    }

    private static void startKerberos(Properties properties, Path keys) throws Exception {
        Files.createDirectories(keys);
        var server = new SimpleKdcServer();
        server.setWorkDir(keys.toFile());
        server.setKdcRealm("KEYLANE");
        server.setKdcHost("127.0.0.1");
        server.setAllowUdp(false);
        server.setKdcTcpPort(Integer.parseInt(properties.getProperty("kerberos.port")));
        // It does not name the one kind that it knows, which MIT's clients want to hear.
        server.getKdcConfig().setBoolean(KdcConfigKey.PREAUTH_REQUIRED, false);
        server.init();
        server.start();
        String password = properties.getProperty("kerberos.password");
        add(server, "kafka/127.0.0.1", password, keys.resolve("broker.keytab"));
        // A key that was the user's once, and is no longer.
        add(server, "keylane", "forgotten", keys.resolve("old.keytab"));
        server.deletePrincipal("keylane");
        add(server, "keylane", password, keys.resolve("keylane.keytab"));
    }

    private static void add(SimpleKdcServer server, String name, String password, Path keytab)
            throws Exception {
        server.createPrincipal(name, password);
        Files.deleteIfExists(keytab);
        server.exportPrincipal(name, keytab.toFile());
    }
}
