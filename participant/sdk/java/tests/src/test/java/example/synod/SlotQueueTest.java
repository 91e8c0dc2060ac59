package example.synod;

import static org.assertj.core.api.Assertions.assertThat;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import example.synod.SlotQueue.Slot;
import java.io.File;
import java.io.IOException;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.junit.jupiter.api.Named;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;

/** The scenarios that all languages share. {@code participant/sdk/vectors/README.md} describes them. */
class SlotQueueTest {
    private final Map<Integer, Slot> slots = new TreeMap<>();
    private final Map<Integer, Integer> parents = new HashMap<>();
    private final Set<Integer> released = new HashSet<>();
    private long nowMs;
    private SlotQueue queue;

    static Stream<Named<JsonNode>> scenarios() throws IOException {
        JsonNode scenarios = new ObjectMapper().readTree(new File("vectors/queue.json"));
        return scenarios.valueStream().map(one -> Named.of(one.get("name").asText(), one));
    }

    @ParameterizedTest
    @MethodSource("scenarios")
    void followsTheSharedVectors(JsonNode scenario) {
        queue = new SlotQueue(scenario.get("max_connections").asInt(), () -> TimeUnit.MILLISECONDS.toNanos(nowMs));
        scenario.get("steps").forEach(this::check);
    }

    private void check(JsonNode step) {
        nowMs = step.path("at_ms").asLong(nowMs);
        int rejectedCount = 0;
        for (int offset = 0; offset < step.path("count").asInt(1); offset++) {
            if (step.has("reserve")) queue.reserveForCallees();
            else if (step.has("release")) release(step.get("release").asInt() + offset);
            else if (!request(step.get("request").asInt() + offset, step)) rejectedCount++;
            nowMs += step.path("every_ms").asLong();
        }
        assertThat(rejectedCount).as("%s", step).isEqualTo(step.path("rejected").asInt());
        if (step.has("holders")) assertThat(holders()).as("%s", step).isEqualTo(numbers(step.get("holders")));
        if (step.has("reported")) {
            List<Integer> ends = numbers(step.get("reported"));
            assertThat(queue.youngestHolders())
                    .startsWith(gtidAt(ends.getFirst()))
                    .endsWith(gtidAt(ends.getLast()));
        }
    }

    private boolean request(int number, JsonNode step) {
        String kind = step.path("kind").asText("initiator");
        if (step.has("parent")) parents.put(number, step.get("parent").asInt());
        String gtid = kind.equals("handler") ? null : gtidAt(number);
        long limitMs = step.path("limit_ms").asLong(4_000);
        Slot slot = queue.enqueue(gtid, kind.equals("initiator"), depthOf(number), number, limitMs);
        if (slot != null) slots.put(number, slot);
        return slot != null;
    }

    private void release(int number) {
        if (slots.containsKey(number)) queue.release(slots.get(number));
        released.add(number);
    }

    private int depthOf(int number) {
        Integer parent = parents.get(number);
        return parent == null ? 0 : depthOf(parent) + (holders().contains(parent) ? 1 : 0);
    }

    private List<Integer> holders() {
        return slots.keySet().stream()
                .filter(number -> slots.get(number).isGranted() && !released.contains(number))
                .toList();
    }

    private static List<Integer> numbers(JsonNode list) {
        return list.valueStream().map(JsonNode::asInt).toList();
    }

    private static String gtidAt(int ms) {
        return "00000000-%04x-7000-8000-000000000000".formatted(ms);
    }
}
