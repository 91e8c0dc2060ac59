package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.alibaba.druid.pool.DruidDataSource;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.stream.Stream;
import javax.sql.DataSource;
import javax.tools.ToolProvider;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.asm.ClassReader;
import org.springframework.asm.ClassVisitor;
import org.springframework.asm.MethodVisitor;
import org.springframework.asm.SpringAsmInfo;
import org.springframework.asm.Type;
import org.springframework.boot.SpringBootVersion;
import org.springframework.context.ApplicationContextInitializer;
import org.springframework.core.OverridingClassLoader;
import org.springframework.core.io.support.PathMatchingResourcePatternResolver;
import org.springframework.core.io.support.SpringFactoriesLoader;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/** An unsupported version is rejected by name, and a supported one has all that the starter uses. */
class VersionTest {
    @ParameterizedTest
    @ValueSource(strings = {"3.4.0", "5.0.0"})
    void otherVersionIsRejected(String version, @TempDir Path classes) throws IOException {
        ClassLoader loader =
                reloadWith("SpringBootVersion", compile(classes, "SpringBootVersion", """
                package org.springframework.boot;
                public class SpringBootVersion {
                    public static String getVersion() { return "%s"; }
                }""".formatted(version)));
        assertThatThrownBy(() -> runInitializers(loader))
                .hasMessage("Synod does not support Spring Boot " + version + "; use Spring Boot 3.5 or 4");
    }

    @Test
    void olderDruidIsRejected(@TempDir Path classes) throws Exception {
        ClassLoader loader = reloadWith("VERSION", compile(classes, "VERSION", """
                package com.alibaba.druid;
                public class VERSION {
                    public static String getVersionNumber() { return "1.2.20"; }
                }"""));
        var register = loader.loadClass("example.synod.Synod").getMethod("register", DataSource.class);
        assertThatThrownBy(() -> register.invoke(null, new DruidDataSource()))
                .hasStackTraceContaining("does not support Druid 1.2.20");
    }

    @Test
    void olderDynamicDatasourceIsRejected() {
        assertThatThrownBy(() -> runInitializers(reloadWith("DsTxEventListener", null)))
                .hasMessageContaining("does not support dynamic-datasource");
    }

    private static byte[] compile(Path directory, String simpleName, String code) throws IOException {
        Path source = Files.writeString(directory.resolve(simpleName + ".java"), code);
        ToolProvider.getSystemJavaCompiler().run(null, null, null, "-proc:none", source.toString());
        return Files.readAllBytes(directory.resolve(simpleName + ".class"));
    }

    /** Loads Synod again, and links it to a replacement for a library's class. With null, that class is missing. */
    private ClassLoader reloadWith(String simpleName, byte[] replacement) {
        return new OverridingClassLoader(getClass().getClassLoader()) {
            @Override
            protected boolean isEligibleForOverriding(String name) {
                return name.startsWith("example.synod.") || name.endsWith("." + simpleName);
            }

            @Override
            protected byte[] loadBytesForClass(String name) throws ClassNotFoundException {
                if (!name.endsWith("." + simpleName)) return super.loadBytesForClass(name);
                if (replacement == null) throw new ClassNotFoundException(name);
                return replacement;
            }
        };
    }

    private static void runInitializers(ClassLoader loader) {
        for (ApplicationContextInitializer<?> initializer :
                SpringFactoriesLoader.loadFactories(ApplicationContextInitializer.class, loader)) {
            if (initializer.getClass().getClassLoader() == loader) initializer.initialize(null);
        }
    }

    /** The starter is compiled against Spring Boot 3.5, and the JVM links a call only when it first runs. */
    @Test
    void everyCallOfSpringAndOfHibernatesSpiLinks() throws IOException {
        List<String> missing = new ArrayList<>();
        MethodVisitor calls = new MethodVisitor(SpringAsmInfo.ASM_VERSION) {
            @Override
            public void visitMethodInsn(int opcode, String owner, String name, String descriptor, boolean isInterface) {
                if (owner.startsWith("org/") && !exists(owner, name, descriptor)) missing.add(owner + "." + name);
            }
        };
        ClassVisitor methods = new ClassVisitor(SpringAsmInfo.ASM_VERSION) {
            @Override
            public MethodVisitor visitMethod(int access, String name, String type, String generic, String[] thrown) {
                return calls;
            }
        };
        var files = new PathMatchingResourcePatternResolver().getResources("classpath*:example/synod/spring/*.class");
        assertThat(files).isNotEmpty();
        String otherGeneration = SpringBootVersion.getVersion().startsWith("3.") ? "Boot4" : "Boot3";
        for (var file : files) {
            if (file.getFilename().startsWith(otherGeneration)) continue;
            new ClassReader(file.getContentAsByteArray()).accept(methods, 0);
        }
        assertThat(missing).isEmpty();
    }

    @Test
    void privateNamesThatTheStarterUsesExist() throws ReflectiveOperationException {
        // HibernateSupport.isAllocatingIds looks for this class on the stack.
        Class.forName("org.hibernate.resource.transaction.backend.jdbc.internal.JdbcIsolationDelegate");
        // SpringFramework.isInfrastructure recognizes these by their packages.
        Class.forName("org.springframework.jdbc.datasource.DataSourceUtils$ConnectionSynchronization");
        Class.forName(
                "org.springframework.orm.jpa.EntityManagerFactoryUtils$TransactionalEntityManagerSynchronization");
        Class.forName("org.mybatis.spring.SqlSessionUtils$SqlSessionSynchronization");
    }

    private static boolean exists(String owner, String name, String descriptor) {
        Class<?> type = ClassUtils.resolveClassName(owner.replace('/', '.'), null);
        if (name.equals("<init>")) {
            return Stream.of(type.getDeclaredConstructors())
                    .map(Type::getConstructorDescriptor)
                    .anyMatch(descriptor::equals);
        }
        return Stream.of(type.getMethods(), ReflectionUtils.getAllDeclaredMethods(type), Object.class.getMethods())
                .flatMap(Stream::of)
                .filter(method -> method.getName().equals(name))
                .map(Type::getMethodDescriptor)
                .anyMatch(descriptor::equals);
    }
}
