package example.synod;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.EOFException;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.io.OutputStream;
import java.nio.channels.SocketChannel;
import java.util.concurrent.TimeUnit;

/** A channel on a socket. */
final class RemoteChannel extends Channel {
    private final SocketChannel socket;
    private final BufferedReader input;
    private final OutputStream output;
    /** The number of the latest request. */
    private long seq;

    private volatile boolean isClosed;

    RemoteChannel(SocketChannel socket, InputStream input, OutputStream output) {
        this.socket = socket;
        this.input = new BufferedReader(new InputStreamReader(input, UTF_8));
        this.output = output;
    }

    @Override
    Reply exchange(Request request, long waitMs) {
        // The buffer may still hold replies, which must not be used.
        if (isClosed) throw new AgentLostException("the connection is closed");
        request.with("seq", ++seq);
        byte[] line = (JSON.encode(request.fields) + "\n").getBytes(UTF_8);
        // A pending interrupt would close the socket, and leave a commit in doubt.
        boolean wasInterrupted = Thread.interrupted();
        // A Unix domain socket has no read timeout.
        var timeout = Timers.schedule(this::close, waitMs);
        try {
            write(line);
            return readReplyTo(request);
        } catch (IOException | RuntimeException error) {
            close();
            throw new AgentLostException(
                    timeout.getDelay(TimeUnit.NANOSECONDS) > 0 ? error : "waited " + waitMs + " ms");
        } finally {
            timeout.cancel(false);
            if (wasInterrupted) Thread.currentThread().interrupt();
        }
    }

    private Reply readReplyTo(Request request) throws IOException {
        String line = input.readLine();
        if (line == null) throw new EOFException("it closed the connection");
        Reply reply = new Reply(JSON.decode(line, Object.class));
        // An agent of protocol version 1 does not number the reply with which it rejects this SDK.
        boolean isRejectedHello = request.fields.get("op").equals("hello") && reply.has("error");
        long replySeq = reply.get("seq").asLong();
        if (replySeq != seq && !isRejectedHello) {
            throw new IOException("request " + seq + " got the reply to request " + replySeq);
        }
        return reply;
    }

    private void write(byte[] line) {
        try {
            output.write(line);
        } catch (IOException ignored) {
            // The read fails too, unless an agent that has shut down has sent its reply in advance.
        }
    }

    @Override
    void close() {
        isClosed = true;
        try {
            socket.close();
        } catch (IOException ignored) {
            // Nothing was left to send.
        }
    }
}
