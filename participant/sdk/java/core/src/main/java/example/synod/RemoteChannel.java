package example.synod;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayOutputStream;
import java.io.EOFException;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.nio.ByteBuffer;
import java.nio.channels.SocketChannel;
import java.util.concurrent.TimeUnit;

/** A channel on a socket. */
final class RemoteChannel extends Channel {
    private static final int BUFFER_BYTES = 16 << 10;

    private final SocketChannel socket;
    private final InputStream input;
    private final OutputStream output;
    /** What has been read, and has not been used. */
    private final ByteBuffer received = ByteBuffer.allocate(BUFFER_BYTES).limit(0);
    /** The number of the latest request. */
    private long seq;

    private volatile boolean isClosed;
    private volatile boolean isPolling;
    private volatile boolean mayPoll = true;

    RemoteChannel(SocketChannel socket, InputStream input, OutputStream output) {
        this.socket = socket;
        this.input = input;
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
            isPolling = request.fields.get("op").equals("next") || request.fields.containsKey("next");
            if (isPolling && !mayPoll) throw new IOException("the worker is stopping");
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
        String line = readLine();
        isPolling = false;
        JsonValue reply = new JsonValue(JSON.decode(line, Object.class));
        long replySeq = reply.get("seq").asLong();
        if (replySeq != seq) {
            throw new IOException("request " + seq + " got the reply to request " + replySeq);
        }
        for (JsonValue message : reply.get("messages").asList()) {
            message.put("body", readBytes(message.get("body_bytes").asInt()));
        }
        return new Reply(reply.value());
    }

    private String readLine() throws IOException {
        var line = new ByteArrayOutputStream();
        while (true) {
            fillIfEmpty();
            int start = received.position();
            boolean isComplete = false;
            while (!isComplete && received.hasRemaining()) isComplete = received.get() == '\n';
            line.write(received.array(), start, received.position() - start);
            if (isComplete) return line.toString(UTF_8);
        }
    }

    private byte[] readBytes(int size) throws IOException {
        byte[] bytes = new byte[size];
        for (int offset = 0; offset < size; ) {
            fillIfEmpty();
            int count = Math.min(size - offset, received.remaining());
            received.get(bytes, offset, count);
            offset += count;
        }
        return bytes;
    }

    private void fillIfEmpty() throws IOException {
        if (received.hasRemaining()) return;
        int count = input.read(received.array());
        if (count < 0) throw new EOFException("it closed the connection");
        received.position(0).limit(count);
    }

    private void write(byte[] line) {
        try {
            output.write(line);
        } catch (IOException ignored) {
            // The read fails too, unless an agent that has shut down has sent its reply in advance.
        }
    }

    @Override
    void stopPolling() {
        mayPoll = false;
        if (isPolling) close();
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
