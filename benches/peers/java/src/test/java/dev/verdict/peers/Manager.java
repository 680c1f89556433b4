package dev.verdict.peers;

import com.arjuna.ats.jta.common.jtaPropertyManager;
import com.atomikos.datasource.xa.XATransactionalResource;
import com.atomikos.icatch.config.Configuration;
import com.atomikos.icatch.jta.TransactionSynchronizationRegistryImp;
import dev.verdict.jta.RecoveryConnection;
import dev.verdict.jta.RegisteredResource;
import dev.verdict.jta.VerdictTransactionManager;
import jakarta.transaction.TransactionManager;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BiFunction;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;

/**
 * A transaction manager with the scripted resources.
 *
 * @param prepared the prepared branches of each resource
 * @param enlistable turns a connection to the named resource into what {@code enlistResource} accepts
 */
record Manager(String name, TransactionManager jta, TransactionSynchronizationRegistry registry,
        Map<String, Map<Xid, ScriptedResource>> prepared, BiFunction<String, XAResource, XAResource> enlistable) {

    static Manager verdict(VerdictTransactionManager jta) {
        Map<String, Map<Xid, ScriptedResource>> prepared = createResources();
        Map<String, RegisteredResource> registered = new HashMap<>();
        prepared.forEach((name, branches) -> registered.put(name, jta.register(name, name,
                () -> new RecoveryConnection(new ScriptedResource(name, branches, "sound"), () -> { }))));
        return new Manager("verdict", jta, jta.synchronizationRegistry(), prepared,
                (name, resource) -> registered.get(name).wrap(resource));
    }

    static Manager narayana(Path folder) throws Exception {
        return new Manager("narayana", Peers.startNarayana(folder),
                jtaPropertyManager.getJTAEnvironmentBean().getTransactionSynchronizationRegistry(), createResources(),
                (name, resource) -> resource);
    }

    static Manager atomikos(Path folder) throws Exception {
        // Without these it waits ten seconds before it repeats a call, and its recovery runs at random moments.
        System.setProperty("com.atomikos.icatch.oltp_retry_interval", "1");
        System.setProperty("com.atomikos.icatch.recovery_delay", "3600000");
        System.setProperty("com.atomikos.icatch.default_jta_timeout", "60000");
        TransactionManager jta = Peers.startAtomikos(folder);
        Map<String, Map<Xid, ScriptedResource>> prepared = createResources();
        prepared.forEach((name, branches) -> Configuration.addResource(new XATransactionalResource(name) {
            @Override
            protected XAResource refreshXAConnection() {
                return new ScriptedResource(name, branches, "sound");
            }
        }));
        return new Manager("atomikos", jta, new TransactionSynchronizationRegistryImp(), prepared,
                (name, resource) -> resource);
    }

    private static Map<String, Map<Xid, ScriptedResource>> createResources() {
        Map<String, Map<Xid, ScriptedResource>> prepared = new HashMap<>();
        Step.RESOURCES.forEach(name -> prepared.put(name, new ConcurrentHashMap<>()));
        return prepared;
    }
}
