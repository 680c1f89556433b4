package dev.verdict.quarkus.deployment;

import dev.verdict.quarkus.internal.VerdictRecorder;
import dev.verdict.quarkus.internal.rest.JoinedEndpoints;
import dev.verdict.quarkus.internal.rest.UnsentCalls;
import io.quarkus.arc.deployment.AdditionalBeanBuildItem;
import io.quarkus.arc.deployment.AnnotationsTransformerBuildItem;
import io.quarkus.arc.deployment.SyntheticBeansRuntimeInitBuildItem;
import io.quarkus.deployment.Capabilities;
import io.quarkus.deployment.Capability;
import io.quarkus.deployment.annotations.BuildProducer;
import io.quarkus.deployment.annotations.BuildStep;
import io.quarkus.deployment.annotations.Consume;
import io.quarkus.deployment.annotations.ExecutionTime;
import io.quarkus.deployment.annotations.Produce;
import io.quarkus.deployment.annotations.Record;
import io.quarkus.deployment.builditem.BytecodeTransformerBuildItem;
import io.quarkus.deployment.builditem.ServiceStartBuildItem;
import io.quarkus.resteasy.reactive.server.spi.MethodScannerBuildItem;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import org.jboss.jandex.AnnotationTransformation;
import org.jboss.jandex.ClassInfo;
import org.jboss.jandex.MethodInfo;
import org.jboss.resteasy.reactive.server.model.HandlerChainCustomizer;
import org.jboss.resteasy.reactive.server.processor.scanning.MethodScanner;

/** Lets calls between services join transactions. */
public class ServiceSteps {
    /** Quarkus makes such a bean for each REST client, with the annotations of its interface. */
    private static final String CLIENT_BEAN = "$$CDIWrapper";
    private static final List<String> FAULT_TOLERANCE =
            List.of("org.eclipse.microprofile.faulttolerance.", "io.smallrye.faulttolerance.api.");

    @BuildStep
    void endpoints(Capabilities capabilities, BuildProducer<MethodScannerBuildItem> scanners) {
        if (!capabilities.isPresent(Capability.RESTEASY_REACTIVE)) {
            return;
        }
        scanners.produce(new MethodScannerBuildItem(new MethodScanner() {
            @Override
            public List<HandlerChainCustomizer> scan(MethodInfo method, ClassInfo type, Map<String, Object> context) {
                return List.of(new JoinedEndpoints());
            }
        }));
    }

    @BuildStep
    void clients(Capabilities capabilities, BuildProducer<BytecodeTransformerBuildItem> rewrites) {
        if (capabilities.isPresent(Capability.REST_CLIENT_REACTIVE)) {
            rewrites.produce(new BytecodeTransformerBuildItem(ClientRewrite.CLASS,
                    (_, next) -> new ClientRewrite(next)));
        }
        if (capabilities.isPresent(Capability.GRPC)) {
            rewrites.produce(new BytecodeTransformerBuildItem(ChannelRewrite.CLASS,
                    (_, next) -> new ChannelRewrite(next)));
        }
    }

    @BuildStep
    AdditionalBeanBuildItem interceptor() {
        return new AdditionalBeanBuildItem(UnsentCalls.class, UnsentCalls.Watched.class);
    }

    @BuildStep
    AnnotationsTransformerBuildItem circuitBreakers() {
        return new AnnotationsTransformerBuildItem(AnnotationTransformation.forMethods()
                .whenMethod(ServiceSteps::maySkipItsCall).transform(method -> method.add(UnsentCalls.Watched.class)));
    }

    private static boolean maySkipItsCall(MethodInfo method) {
        ClassInfo bean = method.declaringClass();
        if (!bean.name().toString().endsWith(CLIENT_BEAN) || method.isConstructor()) {
            return false;
        }
        return Stream.concat(method.declaredAnnotations().stream(), bean.declaredAnnotations().stream())
                .anyMatch(each -> FAULT_TOLERANCE.stream().anyMatch(each.name().toString()::startsWith));
    }

    @BuildStep
    @Record(ExecutionTime.RUNTIME_INIT)
    @Consume(SyntheticBeansRuntimeInitBuildItem.class)
    @Produce(ServiceStartBuildItem.class)
    void checkLibraries(VerdictRecorder recorder, Capabilities capabilities) {
        recorder.checkLibraries(capabilities.isPresent(Capability.RESTEASY_REACTIVE),
                capabilities.isPresent(Capability.REST_CLIENT_REACTIVE));
    }
}
