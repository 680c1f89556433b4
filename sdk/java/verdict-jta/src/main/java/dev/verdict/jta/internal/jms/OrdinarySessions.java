package dev.verdict.jta.internal.jms;

import dev.verdict.jta.internal.Proxies;
import jakarta.jms.JMSException;
import jakarta.jms.Session;
import jakarta.jms.XAConnection;
import java.lang.invoke.MethodHandle;
import java.lang.invoke.MethodHandles;
import java.lang.invoke.MethodType;

/** Gets ordinary sessions from an XA connection. JMS leaves open what its {@code createSession} returns. */
public final class OrdinarySessions {
    /** ActiveMQ Classic's connection overrides the method, and returns an XA session for each mode. */
    private static final String CLASSIC = "org.apache.activemq.ActiveMQXAConnection";

    private OrdinarySessions() {
    }

    /** {@code call} is the provider's own {@code createSession} with these arguments. */
    public static Session create(XAConnection connection, boolean isTransacted, int mode, Proxies.Call call)
            throws Throwable {
        Class<?> type = connection.getClass();
        if (type.getName().equals(CLASSIC)) {
            MethodHandle inherited = MethodHandles.privateLookupIn(type, MethodHandles.lookup()).findSpecial(
                    type.getSuperclass(), "createSession",
                    MethodType.methodType(Session.class, boolean.class, int.class), type);
            return (Session) inherited.invoke(connection, isTransacted, mode);
        }
        Session session = (Session) call.proceed();
        boolean wouldLoseMessages = isTransacted ? !session.getTransacted()
                : mode == Session.CLIENT_ACKNOWLEDGE && session.getAcknowledgeMode() != mode;
        if (wouldLoseMessages) {
            session.close();
            throw new JMSException(type.getName() + " ignores the mode of a session outside of a JTA transaction: "
                    + "create the session within one, or take it from a factory without XA");
        }
        return session;
    }
}
