package example.synod;

/** A channel to the test mode. It is never reused. */
final class StandInChannel extends Channel {
    final StandIn standIn;
    final StandIn.Session session;

    StandInChannel(StandIn standIn) {
        this.standIn = standIn;
        this.session = standIn.connect();
    }

    @Override
    Reply exchange(Request request, long waitMs) {
        return new Reply(session.exchange(request.fields));
    }

    @Override
    void close() {
        session.close();
    }
}
