package example.synod;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.regex.Pattern.CASE_INSENSITIVE;

import java.net.URLDecoder;
import java.util.ArrayList;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * One of the agent's addresses. See {@code participant/sdk/addresses.json}.
 *
 * @param target a socket's path, or a host
 * @param token null unless the scheme is {@code tcp}
 */
record AgentAddress(String scheme, String target, int port, String token) {
    private static final int MAX_PORT = 65_535;

    // A URI would misread a token with a slash, and a host with an underscore.
    private static final Pattern UNIX = Pattern.compile("unix://(/.+)", CASE_INSENSITIVE);
    private static final Pattern NETWORK =
            Pattern.compile("(?:tcp://(.+)@|tls://)(?:\\[([^\\s\\]]+)]|([^\\s/:@]+)):(\\d{1,5})/?", CASE_INSENSITIVE);
    private static final Pattern ESCAPES = Pattern.compile("(?:%\\p{XDigit}{2})++");

    /** Parses a list. An error names the setting, and omits the value, which may have a token. */
    static List<AgentAddress> parseAll(String list, String setting) {
        String subject = "the agent's address in " + setting;
        if (list.contains("?") || list.contains("#")) {
            throw new UsageException(subject + " takes no parameters; for TLS, use tls://HOST:PORT");
        }
        List<AgentAddress> addresses = new ArrayList<>();
        for (String entry : list.split(",")) {
            String text = Variables.clean(entry);
            if (!text.isEmpty()) addresses.add(parseOrNull(text));
        }
        if (addresses.isEmpty() || addresses.contains(null)) {
            throw new UsageException(subject + " must be unix:///PATH, tcp://TOKEN@HOST:PORT or tls://HOST:PORT");
        }
        return addresses;
    }

    private static AgentAddress parseOrNull(String text) {
        Matcher unix = UNIX.matcher(text);
        if (unix.matches()) return new AgentAddress("unix", percentDecode(unix.group(1)), 0, null);
        Matcher network = NETWORK.matcher(text);
        if (!network.matches()) return null;
        String token = network.group(1);
        String host = network.group(2) == null ? network.group(3) : network.group(2);
        int port = Integer.parseInt(network.group(4));
        if (port == 0 || port > MAX_PORT) return null;
        if (token == null) return new AgentAddress("tls", host, port, null);
        return new AgentAddress("tcp", host, port, percentDecode(token));
    }

    /** Keeps a plus sign, and a percent sign that begins no escape. */
    private static String percentDecode(String text) {
        return ESCAPES.matcher(text)
                .replaceAll(escapes -> Matcher.quoteReplacement(URLDecoder.decode(escapes.group(), UTF_8)));
    }

    /** Omits the token. */
    @Override
    public String toString() {
        return scheme.equals("unix") ? target : target + ":" + port;
    }
}
