package dev.verdict.spring;

import dev.verdict.spring.internal.Libraries;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.Callable;
import java.util.stream.Stream;
import org.hibernate.Version;
import org.springframework.asm.ClassReader;
import org.springframework.asm.ClassVisitor;
import org.springframework.asm.Handle;
import org.springframework.asm.MethodVisitor;
import org.springframework.asm.SpringAsmInfo;
import org.springframework.asm.Type;
import org.springframework.core.io.Resource;
import org.springframework.core.io.support.PathMatchingResourcePatternResolver;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/** Finds out at the start whether an unknown Hibernate has all that the starter uses. A request would fail later. */
final class HibernateProbe {
    private static final String VERSIONS = "6.6 to 7.4";
    private static final String KNOWN = "(6\\.6|7\\.[0-4])\\..*";

    private record Member(String owner, String name, String descriptor) {
        boolean exists(ClassLoader loader) throws ClassNotFoundException {
            Class<?> type = ClassUtils.forName(owner.replace('/', '.'), loader);
            if (!descriptor.startsWith("(")) {
                return Stream.of(type.getFields()).anyMatch(
                        each -> each.getName().equals(name) && Type.getDescriptor(each.getType()).equals(descriptor));
            }
            if (name.equals("<init>")) {
                return Stream.of(type.getDeclaredConstructors())
                        .anyMatch(each -> Type.getConstructorDescriptor(each).equals(descriptor));
            }
            // The compiler names an interface as the owner of Object's methods, which reflection does not list for it.
            return Stream.of(type.getMethods(), ReflectionUtils.getAllDeclaredMethods(type), Object.class.getMethods())
                    .flatMap(Stream::of)
                    .anyMatch(each -> each.getName().equals(name) && Type.getMethodDescriptor(each).equals(descriptor));
        }
    }

    private final ClassLoader loader;
    private final Set<String> missing = new TreeSet<>();

    private HibernateProbe(ClassLoader loader) {
        this.loader = loader;
    }

    static void run() {
        String version = Version.getVersionString();
        if (!version.matches(KNOWN)) {
            findMissing(HibernateProbe.class.getClassLoader()).stream().findFirst().ifPresent(name -> {
                throw Libraries.unsupported("Hibernate " + version, VERSIONS, name);
            });
        }
    }

    /** It reads the starter's own classes, so it needs no list. */
    static Set<String> findMissing(ClassLoader loader) {
        HibernateProbe probe = new HibernateProbe(loader);
        try {
            for (String classes : List.of("*.class", "internal/**/*.class")) {
                for (Resource each : new PathMatchingResourcePatternResolver(loader)
                        .getResources("classpath*:dev/verdict/spring/" + classes)) {
                    probe.read(each);
                }
            }
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
        probe.requireField("internal.SessionImpl", "currentHibernateTransaction");
        probe.requireField("engine.spi.ActionQueue", "beforeTransactionProcesses", "transactionCompletionCallbacks");
        return probe.missing;
    }

    private void read(Resource type) throws IOException {
        new ClassReader(type.getContentAsByteArray()).accept(new ClassVisitor(SpringAsmInfo.ASM_VERSION) {
            @Override
            public MethodVisitor visitMethod(int access, String name, String type, String generic, String[] errors) {
                return new Uses();
            }
        }, 0);
    }

    /** For those that are read by reflection. One of the names is enough. */
    private void requireField(String owner, String... names) {
        require("org.hibernate." + owner + "." + names[0], () -> {
            Class<?> type = ClassUtils.forName("org.hibernate." + owner, loader);
            return Stream.of(names).anyMatch(name -> ReflectionUtils.findField(type, name) != null);
        });
    }

    private void check(Member member) {
        if (member.owner.startsWith("org/hibernate/")) {
            require(member.owner.replace('/', '.') + "." + member.name, () -> member.exists(loader));
        }
    }

    private void require(String name, Callable<Boolean> exists) {
        try {
            if (!exists.call()) {
                missing.add(name);
            }
        } catch (Exception | LinkageError error) {
            missing.add(name);
        }
    }

    private final class Uses extends MethodVisitor {
        Uses() {
            super(SpringAsmInfo.ASM_VERSION);
        }

        @Override
        public void visitMethodInsn(int opcode, String owner, String name, String descriptor, boolean isInterface) {
            check(new Member(owner, name, descriptor));
        }

        @Override
        public void visitFieldInsn(int opcode, String owner, String name, String descriptor) {
            check(new Member(owner, name, descriptor));
        }

        @Override
        public void visitInvokeDynamicInsn(String name, String descriptor, Handle bootstrap, Object... arguments) {
            for (Object argument : arguments) {
                if (argument instanceof Handle reference) {
                    check(new Member(reference.getOwner(), reference.getName(), reference.getDesc()));
                }
            }
        }
    }
}
