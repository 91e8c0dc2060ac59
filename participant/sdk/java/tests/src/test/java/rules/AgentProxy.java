package rules;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.BufferedReader;
import java.io.IOException;
import java.net.StandardProtocolFamily;
import java.net.UnixDomainSocketAddress;
import java.nio.channels.Channels;
import java.nio.channels.ServerSocketChannel;
import java.nio.channels.SocketChannel;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.function.Function;

/** Forwards requests to an agent, and lets a test delay or replace the replies. */
final class AgentProxy implements AutoCloseable {
    private static final ObjectMapper JSON = new ObjectMapper();

    private final Map<String, Function<ObjectNode, List<ObjectNode>>> filters = new ConcurrentHashMap<>();
    private final List<JsonNode> forwarded = new CopyOnWriteArrayList<>();
    private final ExecutorService threads = Executors.newCachedThreadPool();
    private final ServerSocketChannel listener = ServerSocketChannel.open(StandardProtocolFamily.UNIX);
    private final Path socket;

    AgentProxy(Path agentSocket) throws IOException {
        socket = agentSocket.resolveSibling("proxy.sock");
        listener.bind(UnixDomainSocketAddress.of(socket));
        threads.submit(() -> {
            while (true) {
                SocketChannel sdk = listener.accept();
                threads.submit(() -> forward(sdk, agentSocket));
            }
        });
    }

    String address() {
        return "unix://" + socket;
    }

    /** Sets what the SDK gets in place of each reply to this kind of request. */
    void onReplyTo(String op, Function<ObjectNode, List<ObjectNode>> filter) {
        filters.put(op, filter);
    }

    /** Returns the requests of this kind so far. */
    List<JsonNode> requests(String op) {
        return forwarded.stream()
                .filter(request -> request.get("op").asText().equals(op))
                .toList();
    }

    /** Turns a reply into an error with the same number. */
    static ObjectNode asError(ObjectNode reply, String kind) {
        return reply.retain("seq").put("error", kind).put("status", 500).put("message", "from the proxy");
    }

    @Override
    public void close() throws IOException {
        threads.shutdownNow();
        listener.close();
        Files.delete(socket);
    }

    private Void forward(SocketChannel sdk, Path agentSocket) throws IOException {
        try (sdk;
                SocketChannel agent = SocketChannel.open(UnixDomainSocketAddress.of(agentSocket))) {
            var requests = new BufferedReader(Channels.newReader(sdk, UTF_8));
            var replies = new BufferedReader(Channels.newReader(agent, UTF_8));
            for (String request; (request = requests.readLine()) != null; ) {
                forwarded.add(JSON.readTree(request));
                agent.write(UTF_8.encode(request + "\n"));
                var filter =
                        filters.getOrDefault(JSON.readTree(request).get("op").asText(), List::of);
                for (ObjectNode reply : filter.apply((ObjectNode) JSON.readTree(replies.readLine()))) {
                    sdk.write(UTF_8.encode(reply + "\n"));
                }
            }
        }
        return null;
    }
}
