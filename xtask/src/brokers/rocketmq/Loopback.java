import java.io.FileOutputStream;
import java.lang.instrument.ClassFileTransformer;
import java.lang.instrument.Instrumentation;
import java.lang.reflect.Field;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.security.ProtectionDomain;
import java.util.jar.JarEntry;
import java.util.jar.JarOutputStream;
import java.util.jar.Manifest;

/**
 * A Java agent that makes RocketMQ's servers listen on loopback only. No setting does that for the
 * replication port, the proxy, the controller, or any port of version 4.9.
 *
 * <p>{@code java Loopback.java FILE} writes the agent's jar.
 */
public final class Loopback implements ClassFileTransformer {
  public static void main(String[] args) throws Exception {
    Manifest manifest = new Manifest();
    manifest.getMainAttributes().putValue("Manifest-Version", "1.0");
    manifest.getMainAttributes().putValue("Premain-Class", "Loopback");
    try (var jar = new JarOutputStream(new FileOutputStream(args[0]), manifest)) {
      jar.putNextEntry(new JarEntry("Loopback.class"));
      Loopback.class.getResourceAsStream("Loopback.class").transferTo(jar);
    }
  }

  /** Replaces the JDK's cached wildcard address. If that fails, the JVM does not start. */
  public static void premain(String arguments, Instrumentation instrumentation) throws Exception {
    Object addresses = field(InetAddress.class, "impl").get(null);
    field(addresses.getClass(), "anyLocalAddress").set(addresses, InetAddress.getLoopbackAddress());
    if (!new InetSocketAddress(0).getAddress().isLoopbackAddress()) {
      throw new IllegalStateException("this JVM cannot be restricted to loopback");
    }
    instrumentation.addTransformer(new Loopback());
  }

  private static Field field(Class<?> type, String name) throws NoSuchFieldException {
    Field field = type.getDeclaredField(name);
    field.setAccessible(true);
    return field;
  }

  /** Version 5 spells out its default bind address: a constant of tag, length and text. */
  @Override
  public byte[] transform(
      ClassLoader loader, String name, Class<?> old, ProtectionDomain domain, byte[] code) {
    if (!"org/apache/rocketmq/remoting/netty/NettyServerConfig".equals(name)) {
      return null;
    }
    return new String(code, StandardCharsets.ISO_8859_1)
        .replace("\1\0\7" + "0.0.0.0", "\1\0\11" + "127.0.0.1")
        .getBytes(StandardCharsets.ISO_8859_1);
  }
}
