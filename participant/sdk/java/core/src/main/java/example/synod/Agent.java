package example.synod;

import static java.nio.charset.StandardCharsets.UTF_8;

import example.synod.Channel.AgentLostException;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.UnixDomainSocketAddress;
import java.nio.channels.Channels;
import java.nio.channels.SocketChannel;
import java.security.GeneralSecurityException;
import java.security.MessageDigest;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.LinkedBlockingDeque;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Supplier;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.SSLSocket;

/** A pool of channels to one agent, or to any of several. */
final class Agent {
    private static final int VERSION = 6;
    private static final int MAX_IDLE_CHANNELS = 32;
    private static final long RESOLVE_TIMEOUT_MS = 30_000;
    private static final long RESOLVE_DELAY_MS = 100;
    private static final long DEFAULT_LOCK_TIMEOUT_MS = 5_000;

    // The backoff for requests that no work has followed; see "Retries" in the protocol.
    static final long UNREACHABLE_LIMIT_MS = 10_000;
    private static final long FIRST_DELAY_MS = 20;
    private static final long MAX_DELAY_MS = 1_000;

    private final List<AgentAddress> addresses;
    private final Supplier<SSLContext> tls;
    private final LinkedBlockingDeque<Channel> idle = new LinkedBlockingDeque<>(MAX_IDLE_CHANNELS);
    /** Selects the address to try first. A lost update only repeats a failover. */
    private volatile int first;
    /** The latest that an agent has reported. */
    volatile long lockTimeoutMs = DEFAULT_LOCK_TIMEOUT_MS;

    record Opening(Channel channel, Reply reply) {}

    Agent(List<AgentAddress> addresses, Supplier<SSLContext> tls) {
        if (tls == null
                && addresses.stream().anyMatch(address -> address.scheme().equals("tls"))) {
            throw new UsageException("a tls:// address needs an SSL context");
        }
        this.addresses = addresses;
        this.tls = tls;
    }

    /** Sends a request that is safe to repeat, and returns its channel for the rest of the scope. */
    Opening open(Request request, long waitMs) {
        while (true) {
            Channel reused = StandIn.current() == null ? idle.pollFirst() : null;
            Channel channel = reused == null ? connect() : reused;
            try {
                Reply reply = channel.request(request, waitMs);
                if (reply.lockTimeoutMs != null && channel instanceof RemoteChannel) {
                    lockTimeoutMs = reply.lockTimeoutMs;
                }
                return new Opening(channel, reply);
            } catch (AgentLostException lost) {
                first = (first + 1) % addresses.size();
                close();
                if (reused == null) throw lost;
            } catch (RuntimeException error) {
                channel.close();
                throw error;
            }
        }
    }

    /** Repeats {@link #open} for up to {@code patienceMs}, while no agent can serve the request. */
    Opening openWithBackoff(Supplier<Request> request, long patienceMs) {
        long firstSentAtNs = System.nanoTime();
        for (long maxDelayMs = FIRST_DELAY_MS; ; maxDelayMs = Math.min(2 * maxDelayMs, MAX_DELAY_MS)) {
            try {
                return open(request.get(), Channel.TIMEOUT_MS);
            } catch (RetryableException error) {
                long delayMs = ThreadLocalRandom.current().nextLong(maxDelayMs);
                if (Timers.elapsedMs(firstSentAtNs) + delayMs >= patienceMs || !Timers.sleep(delayMs)) throw error;
            }
        }
    }

    /** Sends a request that is safe to repeat and opens no scope. */
    Reply request(Request request, long waitMs) {
        Opening opening = open(request, waitMs);
        release(opening.channel);
        return opening.reply;
    }

    void release(Channel channel) {
        if (!(channel instanceof RemoteChannel) || !idle.offerFirst(channel)) channel.close();
    }

    void close() {
        for (Channel channel; (channel = idle.poll()) != null; ) channel.close();
    }

    /** Returns whether the transaction has committed, or throws {@link InDoubtException}. */
    boolean resolve(String gtid) {
        long beganAtNs = System.nanoTime();
        while (true) {
            try {
                Reply reply = request(new Request("resolve").with("gtid", gtid), Channel.END_GRACE_MS);
                if (reply.outcome == null) throw new AgentLostException("the reply to `resolve` has no outcome");
                return reply.outcome == Scope.Outcome.COMMITTED;
            } catch (RetryableException | InDoubtException error) {
                boolean hasTimedOut = Timers.elapsedMs(beganAtNs) > RESOLVE_TIMEOUT_MS;
                if (hasTimedOut || !Timers.sleep(RESOLVE_DELAY_MS)) throw new InDoubtException(gtid, error);
            } catch (RuntimeException | Error error) {
                throw new InDoubtException(gtid, error);
            }
        }
    }

    Channel connect() {
        StandIn standIn = StandIn.current();
        if (standIn != null) return new StandInChannel(standIn);
        List<String> problems = new ArrayList<>();
        for (int start = first, count = 0; count < addresses.size(); count++) {
            int index = (start + count) % addresses.size();
            AgentAddress address = addresses.get(index);
            // A pending interrupt would close the socket, so that an interrupted commit could not be resolved.
            boolean wasInterrupted = Thread.interrupted();
            try {
                Channel channel = dial(address);
                first = index;
                return channel;
            } catch (IOException | AgentLostException error) {
                problems.add(address + ": " + error.getMessage());
            } finally {
                if (wasInterrupted) Thread.currentThread().interrupt();
            }
        }
        throw new RetryableException(
                "cannot reach the agent; check its address " + problems
                        + "; see https://synod.example/blob/main/coordinator/docs/develop/running.md#connecting-to-the-agent",
                null);
    }

    private Channel dial(AgentAddress address) throws IOException {
        boolean isLocal = address.scheme().equals("unix");
        SocketChannel socket =
                isLocal ? SocketChannel.open(UnixDomainSocketAddress.of(address.target())) : SocketChannel.open();
        try {
            if (!isLocal) {
                socket.socket().setTcpNoDelay(true);
                socket.socket()
                        .connect(new InetSocketAddress(address.target(), address.port()), (int) Channel.TIMEOUT_MS);
            }
            Channel channel =
                    new RemoteChannel(socket, Channels.newInputStream(socket), Channels.newOutputStream(socket));
            if (address.scheme().equals("tls")) {
                var secure = (SSLSocket) tls.get()
                        .getSocketFactory()
                        .createSocket(socket.socket(), address.target(), address.port(), true);
                SSLParameters parameters = secure.getSSLParameters();
                parameters.setEndpointIdentificationAlgorithm("HTTPS");
                secure.setSSLParameters(parameters);
                channel = new RemoteChannel(socket, secure.getInputStream(), secure.getOutputStream());
            }
            handshake(channel, address.token());
            return channel;
        } catch (IOException | RuntimeException error) {
            socket.close();
            throw error;
        }
    }

    private static void handshake(Channel channel, String token) {
        String nonce = UUID.randomUUID().toString();
        Reply hello =
                channel.request(new Request("hello").with("version", VERSION).with("nonce", nonce), Channel.TIMEOUT_MS);
        if (token == null) return;
        String nonces = ":" + nonce + ":" + hello.nonce;
        Reply reply = channel.request(
                new Request("authenticate").with("proof", proof(token, "sdk" + nonces)), Channel.TIMEOUT_MS);
        if (!MessageDigest.isEqual(
                reply.proof.getBytes(UTF_8), proof(token, "agent" + nonces).getBytes(UTF_8))) {
            throw new UsageException("the process at the agent's address does not know the token");
        }
    }

    private static String proof(String token, String text) {
        try {
            Mac mac = Mac.getInstance("HmacSHA256");
            mac.init(new SecretKeySpec(token.getBytes(UTF_8), mac.getAlgorithm()));
            return HexFormat.of().formatHex(mac.doFinal(text.getBytes(UTF_8)));
        } catch (GeneralSecurityException error) {
            throw new IllegalStateException("every JVM has HmacSHA256", error);
        }
    }
}
