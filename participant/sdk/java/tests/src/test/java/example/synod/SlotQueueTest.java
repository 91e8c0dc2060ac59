package example.synod;

import static org.assertj.core.api.Assertions.assertThat;

import example.synod.SlotQueue.Slot;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/** The order of a pool's queue, and its estimate of a wait, on a simulated clock. */
class SlotQueueTest {
    private static final long MAX_WAIT_MS = 4_000;

    private long nowMs;
    private SlotQueue queue = new SlotQueue(1, () -> TimeUnit.MILLISECONDS.toNanos(nowMs));

    @Test
    void slotsGoToTheOldestScopeFirst() {
        Slot holder = transactionAt(9);
        Slot third = transactionAt(5);
        Slot second = handlerAt(4);
        Slot first = transactionAt(3);
        Slot fourth = transactionAt(5);
        queue.release(transactionAt(1));
        for (Slot next : List.of(first, second, third, fourth)) {
            assertThat(next.isGranted()).isFalse();
            queue.release(holder);
            assertThat(next.isGranted()).isTrue();
            holder = next;
        }
    }

    @Test
    void onlyTransactionsThatWouldWaitTooLongAreRejected() {
        List<Slot> earlier =
                IntStream.of(2, 3, 4, 5).mapToObj(this::transactionAt).toList();
        nowMs = 1_000;
        assertAdmitted(transactionAt(9));
        nowMs = 1_001;
        assertThat(transactionAt(9)).isNull();
        assertAdmitted(transactionAt(1));
        assertAdmitted(handlerAt(9));
        nowMs = 5_000;
        queue.release(earlier.get(0));
        nowMs = 5_200;
        queue.release(earlier.get(1));
        assertAdmitted(transactionAt(9));
        nowMs = 5_201;
        assertThat(transactionAt(9)).isNull();
    }

    @Test
    void queueIsStandingFromIts200thScopeUntilItIsEmpty() {
        for (int startMs : List.of(0, 2_000)) {
            List<Slot> admitted = new ArrayList<>();
            for (nowMs = startMs; nowMs < startMs + 960; nowMs += 4) {
                Slot slot = transactionAt((int) nowMs);
                if (slot != null) admitted.add(slot);
            }
            assertThat(admitted).filteredOn(slot -> !slot.isGranted()).hasSize(200);
            admitted.forEach(queue::release);
        }
    }

    @Test
    void burstThatIsDrainingDoesNotBecomeAStandingQueue() {
        List<Slot> admitted = new ArrayList<>();
        for (int count = 0; count < 150; count++) admitted.add(transactionAt(0));
        for (nowMs = 10; nowMs < 1_000; nowMs += 10) {
            queue.release(admitted.removeFirst());
            queue.release(admitted.removeFirst());
            admitted.add(transactionAt((int) nowMs));
            assertThat(admitted.getLast()).isNotNull();
        }
    }

    @Test
    void onlyTheYoungestTransactionsAreReportedAsHolders() {
        queue = new SlotQueue(200, () -> 0);
        for (int ms = 0; ms < 70; ms++) {
            transactionAt(ms);
            handlerAt(ms);
        }
        List<String> youngest =
                IntStream.range(6, 70).mapToObj(SlotQueueTest::gtidAt).toList();
        assertThat(queue.youngestHolders()).isEqualTo(youngest);
    }

    @Test
    void calleesPassOlderInitiatorsToTheReservedSlot() throws InterruptedException {
        queue = new SlotQueue(2, () -> TimeUnit.MILLISECONDS.toNanos(nowMs));
        queue.reserveForCallees();
        assertThat(transactionAt(1).isGranted()).isTrue();
        Slot second = transactionAt(2);
        Slot callee = queue.enqueue(gtidAt(9), false, 0, MAX_WAIT_MS);
        assertThat(callee.isGranted()).isTrue();
        nowMs = 4_999;
        queue.release(callee);
        assertThat(second.isGranted()).isFalse();
        nowMs = 5_000;
        queue.awaitGrantOrStall(second, 0);
        assertThat(second.isGranted()).isTrue();
    }

    @Test
    void initiatorsThatACalleeWillPassDoNotGetItRejected() {
        queue = new SlotQueue(2, () -> TimeUnit.MILLISECONDS.toNanos(nowMs));
        queue.reserveForCallees();
        for (int ms = 1; ms <= 3; ms++) transactionAt(ms);
        nowMs = 2_000;
        assertThat(transactionAt(8)).isNull();
        assertThat(queue.enqueue(gtidAt(9), false, 0, MAX_WAIT_MS).isGranted()).isTrue();
    }

    private void assertAdmitted(Slot slot) {
        assertThat(slot).isNotNull();
        queue.release(slot);
    }

    private Slot transactionAt(int ms) {
        return queue.enqueue(gtidAt(ms), true, 0, MAX_WAIT_MS);
    }

    private Slot handlerAt(int ms) {
        return queue.enqueue(null, false, ms, MAX_WAIT_MS);
    }

    private static String gtidAt(int ms) {
        return "00000000-%04x-7000-8000-000000000000".formatted(ms);
    }
}
