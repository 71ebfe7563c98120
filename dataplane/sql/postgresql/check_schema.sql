    -- Fail if this function no longer lies in the schema that its text names.
    IF pg_catalog.to_regprocedure('@schema@.pyramid_schema_twins()') IS NULL THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'Pyramid''s schema @schema@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
            OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
    ELSIF @schema@.pyramid_schema_twins() IS NOT NULL THEN
        PERFORM @schema@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
    END IF;
